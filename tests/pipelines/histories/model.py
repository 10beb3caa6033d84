"""What a workspace must contain after any history. Does not import nextscale.

The model does not predict ids, ties between duplicates or random choices. It accepts any valid
choice when it first sees one, and then requires that the choice stays with its sample.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from itertools import permutations
from typing import NamedTuple

from tests.pipelines.histories.inputs import Inputs, Item, Row, family_of, input_of, quality_of
from tests.pipelines.histories.questions import CLIP_MODEL, CLIP_PROMPT, Question

CAP = 3  # Rows per topic with the balance "cap".
MAX_REPEATS = 3  # Repeats of a row with the balance "target".
LEFT_OUT = "not_in_subset"
SPLITS = ("train", "validation")


class Sample(NamedTuple):
    """A row of the view `results`, joined with the other views."""

    id: str
    file: str | None
    row: Row
    quality: int | None
    status: str
    reason: str | None
    repeats: int
    groups: dict[str, tuple[str, int]]  # The representative and the size, for "exact" and "near".
    role: str | None  # This is "validation" or "related" if the sample is held out.
    label: bool | None
    caption: str | None  # This is the final caption, which may be a correction.
    scored_caption: str | None  # This is the caption that an operator has received.
    verdict: str | None  # These are the reasons of the judge.


class Document(NamedTuple):
    """A decoded document of a pack, or an example of an export."""

    content: int
    caption: str | None = None


class Parts(NamedTuple):
    """What a takedown compares: a sample as a whole, and its files if it has several."""

    whole: object
    files: frozenset[int] = frozenset()

    def has_any(self, removed: set) -> bool:
        return self.whole in removed or not self.files.isdisjoint(removed)


def parts_of_item(item: Item) -> Parts:
    if item.media == "video":
        return Parts(item.contents[0])
    return Parts(item, frozenset(item.contents))


def assert_equal(subject: str, actual: object, expected: object) -> None:
    if isinstance(expected, Counter):
        difference = f"missing {dict(expected - actual)}, surplus {dict(actual - expected)}"
    else:
        difference = f"expected {expected}, found {actual}"
    assert actual == expected, f"{subject}: {difference}"


def group_by(samples: Iterable[Sample], key: Callable) -> dict[object, list[Sample]]:
    groups = defaultdict(list)
    for sample in samples:
        groups[key(sample)].append(sample)
    return groups


class Model:
    """Checks the runs of one dataset. All checks raise AssertionError."""

    def __init__(self, inputs: Inputs) -> None:
        self.inputs = inputs
        self.settings = inputs.settings  # These belong to the last run, like the samples.
        self.samples: list[Sample] = []  # Failed and forgotten rows are not included.
        self.left_out: list[Sample] = []  # These rows are outside of the subset.
        self.unread_ids: set[str] = set()  # A subset has hidden a content of these samples.
        self.references: list[int] = []  # The last run has read them, and they are not forgotten.
        self.join_settings: list[tuple] = []  # This has an entry for each change.
        self.forgotten_keys = set()
        self.forgotten_contents = set()  # These are wholes and files (see `Parts`).
        self.items: list[Item] = []  # Forgotten items are not included.
        self.corrections: dict[str, str] = {}
        self.contents_by_id: dict[str, set[int]] = defaultdict(set)  # This includes earlier ones.
        # The rows and items that have had each caption. Takedowns remove them from these sets.
        self.owners_by_caption: dict[str, set[str | Item]] = defaultdict(set)
        self.labels: dict[str, bool] = {}
        self.key_by_id = {}
        self.row_counts: Counter[Row] = Counter()
        self.versions: dict[str, set[Document]] = defaultdict(set)  # The keys are sample ids.
        self.is_held_out: dict[int, bool] = {}
        self.preferred_pairs: set[tuple[str, str]] = set()
        self.paid: set[Question] = set()  # Only a takedown removes a question from this set.

    def key_of(self, sample: Sample) -> object:
        return self.inputs.key_of(sample.file, sample.row)

    def find_sample(self, file: str, index: int) -> Sample | None:
        """Return the sample of a row, or None if the row has failed or was forgotten."""
        row = self.inputs.files[file][index]
        return next((s for s in self.samples if (s.file, s.row) == (file, row)), None)

    def exact_group_of(self, sample: Sample) -> tuple[int, str | None]:
        """Return the content, and the instruction if the sample is an edit."""
        instruction = sample.caption if self.inputs.layout.media == "pair" else None
        return sample.row.content, instruction

    def near_group_of(self, sample: Sample) -> tuple[int, str | None]:
        content, instruction = self.exact_group_of(sample)
        return self.near_key_of(content), instruction

    def near_key_of(self, content: int) -> int:
        return family_of(content) if self.settings.finds_near_duplicates else content

    def references_of(self, sample: Sample, kind: str = "near") -> list[int]:
        """Return the contents of the references that are exact duplicates or near-duplicates."""
        key = self.near_key_of if kind == "near" else int
        return [other for other in self.references if key(other) == key(sample.row.content)]

    def find_repeated_names(self, *, with_forgotten: bool) -> set[str]:
        """Return the names that several samples have, and to which no table may refer."""
        keys_by_name = defaultdict(set)
        for file, row in self.list_rows(with_forgotten=with_forgotten):
            keys_by_name[row.name].add(self.inputs.key_of(file, row))
        return {name for name, keys in keys_by_name.items() if name and len(keys) > 1}

    def list_rows(self, *, with_forgotten: bool) -> list[tuple[str, Row]]:
        rows = [(file, row) for file, rows in self.inputs.files.items() for row in rows]
        return [pair for pair in rows if with_forgotten or not self.is_row_forgotten(*pair)]

    def is_row_forgotten(self, file: str, row: Row) -> bool:
        key = self.inputs.key_of(file, row)
        return key in self.forgotten_keys or self.is_forgotten(row.content)

    def duplicates_of(self, sample: Sample) -> list[Sample]:
        """Return the sample with its exact duplicates and its near-duplicates."""
        return group_by(self.samples, self.near_group_of)[self.near_group_of(sample)]

    def copies_of(self, sample: Sample) -> list[Sample]:
        """Return the samples that show its image, whatever the recipe says, or its duplicates."""
        if self.inputs.layout.media != "image":
            return self.duplicates_of(sample)
        family = family_of(sample.row.content)
        return [other for other in self.samples if family_of(other.row.content) == family]

    def parts_of(self, content: int) -> Parts:
        """Return the parts of a row of the main dataset."""
        if self.inputs.layout.media == "pair":
            return Parts(("edit", content), frozenset({input_of(content), content}))
        return Parts(content)

    def is_forgotten(self, content: int) -> bool:
        return self.parts_of(content).has_any(self.forgotten_contents)

    def find_shared_files(self, requested: list[Parts]) -> set[int]:
        """Return the files of the requested samples that other present samples have too."""
        wholes = {parts.whole for parts in requested}
        present = [self.parts_of(sample.row.content) for sample in self.samples]
        present += map(parts_of_item, self.items)
        present += map(self.parts_of, self.references)
        others = [parts for parts in present if not parts.has_any(wholes)]
        files = (file for parts in requested for file in parts.files)
        return {file for file in files if any(parts.has_any({file}) for parts in others)}

    def forget(self, contents: set) -> set[str]:
        """Remove all that contains these wholes and files, and return the ids that may be cleared.

        A sample is cleared, but not forgotten, if it had the content earlier.
        """
        self.forgotten_contents |= contents
        for sample in self.samples:
            if self.is_forgotten(sample.row.content):
                self.forgotten_keys.add(self.key_of(sample))
        self.samples = [s for s in self.samples if not self.is_forgotten(s.row.content)]
        self.references = [other for other in self.references if not self.is_forgotten(other)]

        items = {item for item in self.items if parts_of_item(item).has_any(contents)}
        self.items = [item for item in self.items if item not in items]
        ids = {
            id_
            for id_, history in self.contents_by_id.items()
            if any(self.parts_of(content).has_any(contents) for content in history)
        }
        for owners in self.owners_by_caption.values():
            owners -= ids | items

        for id_ in ids:
            del self.contents_by_id[id_]
        self.samples = [sample for sample in self.samples if sample.id not in ids]
        return ids

    def release_answers(self, contents: set[int], stored: Iterable) -> None:
        """Accept that a takedown has deleted answers about forgotten images or these contents.

        A takedown deletes all answers of the ids that it clears, including those about their other
        images. Such an image may still be in the source, and is then paid for again.
        """
        for question in self.paid.difference(stored):
            content = question.contents[-1]
            if content in contents or self.is_forgotten(content):
                self.paid.remove(question)

    def check_payments(self, answered: list[Question], stored: Iterable) -> None:
        """The server has answered only new questions, and the store has all answers so far."""
        for question in answered:
            assert question not in self.paid, f"answered twice: {question}"
            self.paid.add(question)
        assert_equal("lost answers", self.paid.difference(stored), set())

    def answer_about(self, content: int, hint: str | None) -> str:
        """Return what the server answers about a row of the main dataset."""
        is_edit = self.inputs.layout.media == "pair"
        contents = (input_of(content), content) if is_edit else (content,)
        prompt = self.settings.prompt.format(caption=hint)
        return Question(self.settings.model, contents, prompt).answer

    def add_item(self, item: Item) -> None:
        """Add an item, which is rejected if it has forgotten content."""
        self.owners_by_caption[item.caption] = set()
        is_rejected = parts_of_item(item).has_any(self.forgotten_contents)
        if not is_rejected:
            self.items.append(item)
        # The caption of a clip is in its row, which is stored before the video is read.
        if not is_rejected or item.media == "video":
            self.owners_by_caption[item.caption].add(item)

    def check_markers(self, files_by_marker: dict) -> None:
        """No file has a marker of a forgotten sample, and all other samples are still stored."""
        captions = {text for text, owners in self.owners_by_caption.items() if not owners}
        for marker in files_by_marker.keys() & (self.forgotten_contents | captions):
            raise AssertionError(f"the forgotten {marker!r} is in {files_by_marker[marker]}")
        for marker, files in files_by_marker.items():
            is_forgotten = isinstance(marker, Question) and self.is_forgotten(marker.contents[-1])
            assert not is_forgotten, f"the answer to the forgotten {marker} is in {files}"
        expected = {sample.row.caption for sample in self.samples}
        layout = self.inputs.layout
        if self.settings.stores_pixels or not (layout.has_named_files or layout.has_paths):
            expected.update(sample.row.content for sample in self.samples if sample.repeats)
        assert_equal("lost markers", expected - files_by_marker.keys(), set())

    def check_items(self, media: str, files_by_marker: dict) -> None:
        """The export of a modality has exactly the markers of its items."""
        items = [item for item in self.items if item.media == media]
        expected = {marker for item in items for marker in (item.caption, *item.contents)}
        for item in items if media == "video" else ():
            prompt = CLIP_PROMPT.replace("{metadata.note}", item.caption)
            expected.add(Question(CLIP_MODEL, item.contents, prompt))
        assert_equal(f"markers in the export of {media}", set(files_by_marker), expected)

    def check_run(self, results: list[Sample], scored_ids: list[str]) -> None:
        """Check the results of a run, given the ids of the rows that its operator received."""
        previous = self.samples
        previous_rows = previous + self.left_out
        can_reuse = self.settings.quality_offset == self.inputs.settings.quality_offset
        can_reuse &= not self.returns_to_earlier_joins()
        self.settings = self.inputs.settings
        self.references = [c for c in self.inputs.references if not self.is_forgotten(c)]
        for result in results:
            if result.row.caption:
                self.owners_by_caption[result.row.caption].add(result.id)
            if self.inputs.joined_caption(result.row):
                self.owners_by_caption[self.inputs.joined_caption(result.row)].add(result.id)

        results = [self.with_unread_content(result) for result in results]
        present = [s for s in results if s.status != "failed" and s.reason != "forgotten"]
        self.samples = [sample for sample in present if sample.reason != LEFT_OUT]
        self.left_out = [sample for sample in present if sample.reason == LEFT_OUT]
        for sample in self.samples:
            self.contents_by_id[sample.id].add(sample.row.content)
        self.check_rows(results, present, previous_rows)
        self.check_subset(present, scored_ids)
        self.check_captions()
        self.check_ids(present, previous_rows)
        self.check_scores(previous if can_reuse else [], scored_ids)
        self.check_duplicates()
        self.check_decisions()
        self.check_split()
        self.check_labels()

    def returns_to_earlier_joins(self) -> bool:
        """Return whether the run continues the tables that it had with its joins some time ago."""
        settings = self.inputs.settings
        format = settings.joins_captions and ("delta" if settings.publishes_in_delta else "jsonl")
        joins = (settings.has_subset, format)
        if self.join_settings[-1:] == [joins]:
            return False
        self.join_settings.append(joins)
        return joins in self.join_settings[:-1]

    def with_unread_content(self, result: Sample) -> Sample:
        """Add the content to a result outside of the subset, for which no score shows it."""
        if result.reason != LEFT_OUT:
            return result
        rows = self.inputs.files[result.file]
        contents = [row.content for row in rows if row._replace(content=None) == result.row]
        known = [
            content for content in contents if content in self.contents_by_id.get(result.id, ())
        ]
        row = result.row._replace(content=(known or contents)[0])
        if not known:
            self.unread_ids.add(result.id)
        if self.is_row_forgotten(result.file, row):  # Only reading it would show this.
            return result._replace(reason="forgotten")
        return result._replace(row=row)

    def check_subset(self, present: list[Sample], scored_ids: list[str]) -> None:
        """Exactly the rows without a line in the subset are left out, and none of them is read."""
        for sample in present:
            is_listed = sample.row.name and not self.inputs.is_left_out(sample.row)
            is_left_out = self.settings.has_subset and not is_listed
            assert_equal(f"subset of {sample.row}", sample.reason == LEFT_OUT, is_left_out)
            assert not (is_left_out and sample.id in scored_ids), f"read: {sample.row}"

    def check_rows(
        self, results: list[Sample], present: list[Sample], previous: list[Sample]
    ) -> None:
        """Each row of the source has exactly one result."""
        assert_equal("different ids", len({sample.id for sample in results}), len(results))
        losses = Counter()
        rows_by_key = defaultdict(list)
        contested_keys = set()
        layout = self.inputs.layout
        for file, rows in self.inputs.files.items():
            for row in rows:
                key = self.inputs.key_of(file, row)
                if self.is_row_forgotten(file, row):
                    losses["rejected", "forgotten"] += 1
                    if layout.has_key_column and self.is_recognised_late(file, row):
                        contested_keys.add(key)
                elif key is None:
                    losses["failed", "no_key"] += 1
                else:
                    rows_by_key[key].append((file, row))

        actual = Counter((sample.file, sample.row) for sample in present)
        # Of identical rows, it is unknown which one was the sample.
        previous_rows = {sample.row for sample in previous if self.row_counts[sample.row] == 1}
        self.row_counts = Counter(row for rows in self.inputs.files.values() for row in rows)
        expected = Counter()
        for key, rows in rows_by_key.items():
            if key in contested_keys and not any(actual[row] for row in rows):
                losses["failed", "repeated_key"] += len(rows)
            elif layout.has_key_column:
                # The row that had the key keeps it. Without one, any row may get it.
                owners = [(file, row) for file, row in rows if row in previous_rows] or rows
                expected[max(owners, key=lambda owner: actual[owner])] += 1
                losses["failed", "repeated_key"] += len(rows) - 1
            else:
                expected.update(rows)
        assert_equal("samples", actual, expected)
        lost = [result for result in results if result not in present]
        if contested_keys:  # A row with an invalid key fails before its content is recognised.
            assert_equal("number of lost rows", len(lost), losses.total())
        else:
            assert_equal("lost rows", Counter((s.status, s.reason) for s in lost), losses)
        self.check_forgotten_rows([result for result in lost if result.reason == "forgotten"])

    def is_recognised_late(self, file: str, row: Row) -> bool:
        """Return whether only reading a row's files shows that it has forgotten content."""
        layout = self.inputs.layout
        if self.inputs.key_of(file, row) in self.forgotten_keys:
            return False
        has_own_hash = not layout.has_named_files and not layout.has_paths
        return not (has_own_hash and self.parts_of(row.content).whole in self.forgotten_contents)

    def check_forgotten_rows(self, results: list[Sample]) -> None:
        """Forgotten rows have no scores, and are anonymous unless they are recognised late."""
        late = set()
        for file, rows in self.inputs.files.items():
            late.update((file, row.name) for row in rows if self.is_recognised_late(file, row))
        for result in results:
            assert result.quality is None, f"scored although forgotten: {result}"
            is_anonymous = not any((result.file, *result.row))
            assert is_anonymous or (result.file, result.row.name) in late, f"named: {result}"

    def check_captions(self) -> None:
        """A correction replaces a joined caption, and that a given one, also for the operators."""
        for sample in self.samples:
            caption = self.corrections.get(sample.id, self.source_caption_of(sample))
            self.check_texts(sample, caption, is_corrected=sample.id in self.corrections)
            if self.inputs.layout.media == "text":  # Its joined caption is only metadata.
                continue
            passes_gate = (
                sample.quality >= self.settings.min_quality or sample.id in self.corrections
            )
            scored = caption if passes_gate or not self.settings.has_gate else None
            assert_equal(f"scored caption of {sample.row}", sample.scored_caption, scored)

    def check_texts(self, sample: Sample, caption: str | None, *, is_corrected: bool) -> None:
        """The server's texts answer the sample's own question, in which ``caption`` is the hint."""
        media = self.inputs.layout.media
        answer = self.answer_about(sample.row.content, caption)
        is_captioned = self.settings.model and media == "image" and sample.repeats
        final_caption = answer if is_captioned and not is_corrected else caption
        assert_equal(f"caption of {sample.row}", sample.caption, final_caption)
        is_judged = self.settings.model and media == "pair" and sample.scored_caption
        assert_equal(f"verdict on {sample.row}", sample.verdict, answer if is_judged else None)

    def check_copy(self, results: list[Sample], min_quality: int) -> None:
        """A copy of the recipe has the same samples, its own threshold, and no corrections."""
        ids = {sample.id for sample in self.samples}
        samples = [result for result in results if result.id in ids]
        assert_equal("samples of the copy", len(samples), len(ids))
        for sample in samples:
            is_rejected = sample.quality < min_quality
            assert_equal(f"rule for {sample.row}", sample.reason == "quality", is_rejected)
            self.check_texts(sample, self.source_caption_of(sample), is_corrected=False)

    def source_caption_of(self, sample: Sample) -> str | None:
        given = None if self.inputs.layout.media == "text" else sample.row.caption
        return self.inputs.joined_caption(sample.row) or given

    def check_ids(self, present: list[Sample], previous: list[Sample]) -> None:
        """An id never gets another key, and a sample never gets another id."""
        for sample in present:
            key = self.key_of(sample)
            assert_equal("key of an id", key, self.key_by_id.setdefault(sample.id, key))
        previous_by_key = group_by(previous, self.key_of)
        for key, samples in group_by(present, self.key_of).items():
            earlier = previous_by_key[key]
            if len(earlier) == len(samples) == 1:
                assert_equal(f"id of {samples[0].row}", samples[0].id, earlier[0].id)
            for row in {sample.row for sample in samples}:
                old_ids = {sample.id for sample in earlier if sample.row == row}
                new_ids = {sample.id for sample in samples if sample.row == row}
                assert old_ids <= new_ids or new_ids <= old_ids, f"new id: {row}"

    def check_scores(self, reusable: list[Sample], scored_ids: list[str]) -> None:
        """Scores are up to date, and only new or changed media were scored, at most once."""
        stored = {(sample.id, sample.row.content) for sample in reusable}
        for sample in self.samples:
            content = sample.row.content
            quality = quality_of(content, self.settings.quality_offset)
            assert_equal(f"quality of {sample.row}", sample.quality, quality)
            limit = 0 if (sample.id, content) in stored else 1
            assert scored_ids.count(sample.id) <= limit, f"scored again: {sample.row}"

    def check_duplicates(self) -> None:
        """Each group has one representative, which has the highest content."""
        for kind, key in (("exact", self.exact_group_of), ("near", self.near_group_of)):
            for members in group_by(self.samples, key).values():
                best = max(sample.row.content for sample in members)
                valid = [{(s.id, len(members))} for s in members if s.row.content == best]
                actual = {sample.groups[kind] for sample in members}
                if self.references_of(members[0], kind):  # The reference represents the group.
                    others = {id_ for id_, _ in actual} - {sample.id for sample in self.samples}
                    valid = [{(id_, len(members) + 1)} for id_ in others]
                assert actual in valid, f"{kind} duplicates: {actual} for content {best}"
        # Otherwise, a rule that uses both kinds rejects all members of the group.
        for sample in self.samples:
            if sample.groups["near"][0] == sample.id:
                assert sample.groups["exact"][0] == sample.id, f"two representatives: {sample}"

    def check_decisions(self) -> None:
        passed = []
        for sample in self.samples:
            representative, _ = sample.groups["near"]
            if sample.id in self.corrections:
                expected = ("kept", "override", max(sample.repeats, 1))
            elif sample.quality < self.settings.min_quality:
                expected = ("rejected", "quality", 0)
            elif self.settings.rejects_duplicates and sample.id != representative:
                expected = ("rejected", "duplicate", 0)
            else:
                passed.append(sample)
                expected = ("kept", None, sample.repeats)
                if not sample.repeats:
                    expected = ("rejected", f"balance:{sample.row.topic}", 0)
            actual = (sample.status, sample.reason, sample.repeats)
            assert_equal(f"decision for {sample.row}", actual, expected)
        # An override keeps a sample although it counts towards the quota of its topic.
        if not any(sample.id in self.corrections for sample in self.samples):
            self.check_balance(passed)

    def check_balance(self, passed: list[Sample]) -> None:
        """Topics have the right sizes, and balancing always prefers the same samples."""
        topics = group_by(passed, lambda sample: sample.row.topic)
        for topic, samples in topics.items():
            totals = {
                None: len(samples),
                "cap": min(CAP, len(samples)),
                "target": MAX_REPEATS * min(map(len, topics.values())),
            }
            repeats = [sample.repeats for sample in samples]
            assert_equal(f"repeats of {topic}", sum(repeats), totals[self.settings.balance])
            assert max(repeats) - min(repeats) <= 1, f"uneven repeats: {repeats}"
            for first, second in permutations(samples, 2):
                if first.repeats > second.repeats:
                    assert (second.id, first.id) not in self.preferred_pairs, "new random choice"
                    self.preferred_pairs.add((first.id, second.id))

    def origin_of(self, sample: Sample) -> int:
        """Return what decides the split. The edits of a family share their input image."""
        content = sample.row.content
        return family_of(content) if self.inputs.layout.media == "pair" else content

    def check_split(self) -> None:
        """An origin stays in its split, and relatives of validation samples are in neither."""
        validation = []
        known = dict(self.is_held_out)
        for sample in self.samples:
            if self.settings.holds_out and sample.repeats:
                # A new copy of an origin that was kept before takes over its split.
                copies = {self.origin_of(other) for other in self.copies_of(sample)}
                splits = [known[origin] for origin in copies & known.keys()]
                is_held_out = all(splits) if splits else sample.role == "validation"
                if self.is_held_out.setdefault(self.origin_of(sample), is_held_out):
                    validation.append(sample)
        origins = set(map(self.origin_of, validation))
        copies = [other for sample in validation for other in self.copies_of(sample)]
        for sample in self.samples:
            role = None
            if sample in validation:
                role = "validation"
            elif self.origin_of(sample) in origins or sample in copies:
                role = "related"
            assert_equal(f"split of {sample.row}", sample.role, role)

    def check_labels(self) -> None:
        for sample in self.samples:
            assert_equal(f"label of {sample.row}", sample.label, self.labels.get(sample.id))

    def document_of(self, sample: Sample) -> Document:
        caption = None if self.inputs.layout.media == "text" else sample.caption
        return Document(sample.row.content, caption)

    def documents(self, split: str) -> Counter[Document]:
        """Return how often a split of the packs or an export contains each document."""
        documents = Counter()
        for sample in self.samples:
            if split == "train" and sample.role is None:
                documents[self.document_of(sample)] += sample.repeats
            elif split == sample.role:
                documents[self.document_of(sample)] += 1
        return +documents

    def find_shared_captions(self) -> dict[Document, Sample]:
        """Return the kept sample that may have the caption of each rejected row with its file."""
        if self.inputs.layout.media != "image" or self.inputs.layout.has_named_files:
            return {}
        own = {self.document_of(sample) for sample in self.samples if sample.repeats}
        return {
            self.document_of(copy): kept
            for rows in group_by(self.samples, lambda s: (s.file, s.row.content)).values()
            for kept, copy in permutations(rows, 2)
            if kept.repeats and copy.reason == "duplicate" and self.document_of(copy) not in own
        }

    def check_documents(
        self, subject: str, split: str, documents: list[Document], allow_outdated: bool = False
    ) -> None:
        """Check a split of packs or of an export that was just written.

        With ``allow_outdated``, surplus documents and earlier versions of changed ones may stay.
        """
        owners = self.find_shared_captions()
        actual = Counter(self.document_of(owners[d]) if d in owners else d for d in documents)
        for document, sample in owners.items():
            self.versions[sample.id].add(document)
        expected = self.documents(split)
        self.check_forgotten(subject, documents)
        for sample in self.samples:
            self.versions[sample.id].add(self.document_of(sample))
            if allow_outdated and len(self.versions[sample.id]) > 1:
                del expected[self.document_of(sample)]
        if allow_outdated:
            actual &= expected
        assert_equal(f"{subject} ({split})", actual, expected)

    def check_forgotten(self, subject: str, documents: list[Document]) -> None:
        remains = [d for d in documents if self.is_forgotten(d.content)]
        assert_equal(f"forgotten documents in {subject}", remains, [])
