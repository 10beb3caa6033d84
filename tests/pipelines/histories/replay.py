"""Applies a history to a real workspace and to the model, and compares them after each step.

An operation is a tuple with the name and the arguments of a method of `Inputs` or `Replay`. A
*step* consists of one or more changes and the run after them.
"""

import math
import shutil
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import nextscale
from nextscale.infra.sql import catalog, databases
from tests.chat_server import chat_server
from tests.outcomes import check_outcomes
from tests.pipelines.histories import media
from tests.pipelines.histories.driver import (
    COPY,
    FINISHED,
    FINISHED_CONTENTS,
    MIXTURE,
    NOT_UNIQUE,
    NOTHING_TO_WRITE,
    OUTAGE,
    PACKS,
    STAGES,
    Driver,
    decode_document,
    small_limits,
)
from tests.pipelines.histories.inputs import LAYOUTS, Inputs
from tests.pipelines.histories.model import (
    SPLITS,
    Document,
    Model,
    Parts,
    assert_equal,
    parts_of_item,
)
from tests.pipelines.histories.server import MarkerServer

TAG = "first"
EXPORT_FORMATS = {
    "image": ("folder", "webdataset", "parquet"),
    "pair": ("folder", "parquet"),
    "text": (),
}


class History(NamedTuple):
    layout: str
    operations: list[tuple]


def replay(history: History, folder: Path, counts: Counter | None = None) -> None:
    """Run a history in an empty folder, and add its finished operations to ``counts``.

    Any exception gets a note with the code that repeats the history up to the failure.
    """
    inputs = Inputs(LAYOUTS[history.layout])
    server = MarkerServer()
    media.scored_ids.clear()
    with small_limits(), chat_server(server.respond, hides_trials=False) as server_url:
        commands = Replay(Driver(folder, inputs, server_url), server)
        for number, (name, *arguments) in enumerate(history.operations, start=1):
            num_answers = 0
            try:
                if hasattr(inputs, name):  # This writes no file, so there is nothing to check.
                    getattr(inputs, name)(*arguments)
                else:
                    getattr(commands, name)(*arguments)
                    num_answers = commands.check_payments()
                    check_outcomes(commands.driver.storage)
                    commands.check_tag(may_lose=name.startswith("forget"))
            except Exception as error:
                lines = "".join(f"    {line},\n" for line in history.operations[:number])
                error.add_note(f"replay(History({history.layout!r}, [\n{lines}]), tmp_path)")
                raise
            if counts is not None:
                counts[name] += 1
                counts["answers of the server"] += num_answers
        commands.check_export_of_tag()


@contextmanager
def _without_counting_scores() -> Iterator[None]:
    """Do not count the rows that are scored for other tables than those of the main dataset."""
    num_scored = len(media.scored_ids)
    yield
    del media.scored_ids[num_scored:]


class Replay:
    """The operations that use the workspace."""

    def __init__(self, driver: Driver, server: MarkerServer) -> None:
        self.driver = driver
        self.server = server
        self.model = Model(driver.inputs)
        self.formats = EXPORT_FORMATS[driver.layout.media]
        self.outputs = self._read_outputs()
        self.uses_stored_tokens = False
        self.trained: list[Document] = []  # A model has seen these, and they are not forgotten.
        self.tagged: tuple[Counter, ...] | None = None
        self.export_of_tag: set[Document] | None = None
        self.tag_has_lost = False
        self.driver.write_finished_dataset()

    def _read_tag(self) -> tuple[Counter, ...]:
        """Return the packed documents and the results of the tag."""
        storage = replace(self.driver.storage, as_of=TAG)
        packs = nextscale.open_packs(storage.path(f"packs/{PACKS}@{TAG}"))
        documents = (document for pack in packs for document in pack.documents)
        [view] = (view for view in catalog.make_views(storage, "results") if view.name == "results")
        with databases.borrow(storage, threads=1) as con:
            rows = con.sql(
                f"SELECT sample_id, status, reason, caption FROM ({view.sql})"
            ).fetchall()
        # A takedown replaces each row that it removes by a tombstone.
        others = (row for row in rows if row[2] != "forgotten")
        return Counter(map(decode_document, documents)), Counter(others)

    def check_tag(self, may_lose: bool) -> None:
        """The first packs have a tag, from which only a takedown removes anything."""
        if self.tagged is not None:
            before, self.tagged = self.tagged, self._read_tag()
            for old, new in zip(before, self.tagged, strict=True):
                assert new <= old if may_lose else new == old, "the tag has changed"
            self.tag_has_lost |= before != self.tagged

    def _export_tag(self) -> set[Document] | None:
        """Return the tag's exported images, or None if the export refuses."""
        if "parquet" not in self.formats:
            return None
        return self.driver.export_tag(TAG)

    def check_export_of_tag(self) -> None:
        """The tag's export is the same as at first, unless a file of its source has changed."""
        if self.export_of_tag is not None and (exported := self._export_tag()) is not None:
            assert exported <= self.export_of_tag, "the tag's export has gained documents"
            assert exported == self.export_of_tag or self.tag_has_lost

    def _read_outputs(self) -> dict[tuple[str, str], list[Document]]:
        """Return the documents of all packs and exports, by name or format, and by split."""
        outputs = {}
        for split in SPLITS:
            for name in (PACKS, MIXTURE):
                outputs[name, split] = self.driver.read_packs(name, split)
            for format in self.formats:
                outputs[format, split] = self.driver.read_export(format, split)
        return outputs

    def _write_inputs(self) -> None:
        """Write the files. A run must refuse a name of several samples, which is then unlisted."""
        inputs = self.model.inputs
        settings = inputs.settings
        repeated = self.model.find_repeated_names(with_forgotten=True)
        # A table must have a row for some sample.
        names = [row.name for _, row in self.model.list_rows(with_forgotten=False)]
        names = [name for name in names if name and name not in repeated]
        if names and inputs.published.keys().isdisjoint(names):
            number = 1000 + int(names[0].removeprefix("row-"))
            inputs.published[names[0]] = f"A pattern with number {number}."
        if names and inputs.left_out.issuperset(names):
            inputs.left_out.remove(names[0])

        for name in self.model.find_repeated_names(with_forgotten=False):
            is_in_subset = settings.has_subset and name not in inputs.left_out
            if is_in_subset or (settings.joins_captions and name in inputs.published):
                self.driver.write_inputs()
                error = self.driver.try_command("curate", "--allow-empty")
                assert NOT_UNIQUE in error, f"several samples got the row for {name}"
                break
        inputs.left_out |= repeated
        for name in repeated:
            inputs.published.pop(name, None)
        self.driver.write_inputs()

    def _check_workspace(self, written: str = "") -> None:
        """Check the views, and that all packs and exports except ``written`` are unchanged."""
        self.model.check_run(self.driver.read_results(), media.scored_ids)
        media.scored_ids.clear()
        before = self.outputs
        self.outputs = self._read_outputs()
        for (name, split), documents in self.outputs.items():
            if name != written:
                assert_equal(f"untouched {name} ({split})", documents, before[name, split])
        self._check_markers()

    def _check_markers(self) -> None:
        self.model.check_markers(self.driver.scan())
        for modality in {item.media for item in self.model.inputs.items}:
            self.model.check_items(modality, self.driver.scan(modality))

    def _check_refusal(self, error: str, splits: tuple[str, ...]) -> None:
        """A command may only fail because one of these splits is empty."""
        assert not all(map(self.model.documents, splits)), error
        assert any(message in error for message in NOTHING_TO_WRITE), error

    def _check_packs(self, error: str, allow_outdated: bool = False) -> None:
        self._check_workspace(written=PACKS)
        splits = SPLITS if self.model.settings.holds_out else ("train",)
        if error:
            self._check_refusal(error, ("train",))  # An empty validation split is no error.
            return
        documents = self.outputs[PACKS, "train"]
        self.model.check_documents("packs", "train", documents, allow_outdated)
        if "validation" in splits:
            self.model.check_documents("packs", "validation", self.outputs[PACKS, "validation"])

    def _count_packed(self) -> Counter:
        documents = self.driver.read_packed_documents(PACKS)
        return Counter((document.doc_id, decode_document(document)) for document in documents)

    def check_payments(self) -> int:
        """Check the server's answers since the last call, and return their number."""
        answered = self.server.take_answered()
        self.model.check_payments(answered, self.driver.scan_answers())
        return len(answered)

    def estimate(self) -> None:
        self._write_inputs()
        with _without_counting_scores():
            self.driver.run_command("estimate")

    def curate_until_outage(self, num_answers: int) -> None:
        """Start a run whose server fails after some answers. The next run resumes it."""
        self._write_inputs()
        self.server.answers_until_outage = num_answers
        error = self.driver.try_command("curate", "--allow-empty")
        assert not error or OUTAGE in error, error
        self.server.answers_until_outage = math.inf

    def curate_copy(self, min_quality: int) -> None:
        """Run a copy of the recipe with another threshold. The main dataset must be up to date."""
        self.driver.write_copy(min_quality)
        with _without_counting_scores():
            self.driver.run_command("curate", "--allow-empty", recipe=COPY)
        self.model.check_copy(self.driver.read_results(COPY), min_quality)
        self._check_markers()

    def curate(self) -> None:
        self._write_inputs()
        self.driver.run_command("curate", "--allow-empty")
        self._check_workspace()

    def pack(self, option: str) -> None:
        """Pack with an option such as "outdated=stop". After a stop, remove outdated documents."""
        self._write_inputs()
        tag = ("--tag", TAG) if self.tagged is None and not self.outputs[PACKS, "train"] else ()
        error = self.driver.try_command("pack", f"pack.{option}", "--allow-empty", *tag)
        if tag and not error:
            self.tagged = self._read_tag()
            self.export_of_tag = self._export_tag()
        if option == "outdated=stop" and "pack.outdated" in error:
            before = self._count_packed()
            error = self.driver.try_command("pack", "pack.outdated=remove", "--allow-empty")
            if not error:
                assert before - self._count_packed(), "pack stopped without outdated documents"
        elif option == "outdated=stop" and not error and self.model.settings.balance:
            self._check_packs(error, allow_outdated=True)  # Displaced documents stay.
            error = self.driver.try_command("pack", "pack.outdated=remove", "--allow-empty")
        self._check_packs(error, allow_outdated=option == "outdated=keep")

    def compact(self) -> None:
        self._write_inputs()
        self._check_packs(self.driver.try_command("workspace compact", "pack.outdated=remove"))

    def mix(self) -> None:
        self._write_inputs()
        self.driver.write_mixture(self.uses_stored_tokens)
        error = self.driver.try_command("pack", recipe=MIXTURE)
        self._check_workspace(written=MIXTURE)
        if error:
            self._check_refusal(error, ("train",))
            return
        documents = self.outputs[MIXTURE, "train"]
        own = [document for document in documents if document.content not in FINISHED_CONTENTS]
        self.model.check_documents(MIXTURE, "train", own)
        self.model.check_documents(MIXTURE, "validation", self.outputs[MIXTURE, "validation"])
        epochs = [documents.count(Document(content)) for content in FINISHED_CONTENTS]
        assert any(epochs), "the mixture lacks the finished texts"
        assert max(epochs) - min(epochs) <= 1, f"finished texts: {epochs}"

    def export(self, format: str) -> None:
        self._write_inputs()
        self.driver.run_command("curate", "--allow-empty")
        folder = str(self.driver.export_folder(format))
        error = self.driver.try_command("export", "--format", format, "--output", folder)
        self._check_workspace(written=format)
        if error:
            self._check_refusal(error, ("train",))
            return
        for split in SPLITS:
            self.model.check_documents("export", split, self.outputs[format, split])

    def delete_exported_file(self, format: str) -> None:
        for path in self.driver.list_export(format, "train")[:1]:
            path.unlink()
        self.outputs = self._read_outputs()

    def delete_finished_documents(self) -> None:
        """Delete the documents of the finished dataset, as a user does to save space."""
        self.driver.run_command("run", recipe=FINISHED)
        shutil.rmtree(self.driver.storage.path(f"documents/{FINISHED}"))
        self.uses_stored_tokens = True

    def collect_garbage(self, keeps_versions: bool = False) -> None:
        options = () if keeps_versions else ("--days", "0")
        self.driver.run_command("workspace gc", *options)
        assert_equal("outputs after gc", self._read_outputs(), self.outputs)
        self._check_markers()

    def publish_item(self) -> None:
        """Export the dataset of the newest item. Conversations are packed too."""
        item = self.model.inputs.items[-1]
        self.driver.write_item(item)
        self.model.add_item(item)
        self.driver.run_command("curate", "--allow-empty", recipe=item.media)
        if any(other.media == item.media for other in self.model.items):
            folder = str(self.driver.export_folder(item.media))
            self.driver.run_command("export", "--output", folder, recipe=item.media)
            if item.media == "conversation":
                self.driver.run_command("pack", "pack.outdated=remove", recipe=item.media)
        self._check_markers()

    def train(self) -> None:
        if self.outputs[PACKS, "train"]:
            self.driver.train_in_stages()
            self.trained = self.outputs[PACKS, "train"]

    def correct(self, file: str, index: int, caption: str) -> None:
        sample = self.model.find_sample(file, index)
        if sample is not None:
            self.driver.correct_caption(sample.id, caption)
            self.model.corrections[sample.id] = caption
            self.model.owners_by_caption[caption].add(sample.id)

    def label(self, file: str, index: int, value: bool) -> None:
        sample = self.model.find_sample(file, index)
        if sample is not None:
            self.driver.save_label(sample.id, value)
            self.model.labels[sample.id] = value

    def forget(self, file: str, index: int, with_copies: bool) -> None:
        """Forget a row by its id."""
        sample = self.model.find_sample(file, index)
        if sample is not None:
            self._forget_rows(f"sample_id = '{sample.id}'", {sample.id}, with_copies)

    def forget_score(self, content: int, with_copies: bool) -> None:
        """Forget a content by a score, which a gate may hide. Its rows may have left the source."""
        ids = {id_ for id_, history in self.model.contents_by_id.items() if content in history}
        is_copied = any(
            d.content == content for documents in self.outputs.values() for d in documents
        )
        if is_copied:  # Otherwise, the gate may always have skipped it.
            where = f"source = 'source' AND gated_content = {content}"
            self._forget_rows(where, ids, with_copies)

    def forget_caption(self, caption: str, with_copies: bool) -> None:
        """Forget the rows that have ever had a caption, whether given, joined or corrected."""
        if caption in self.driver.scan():
            texts = "caption"
            if self.driver.layout.media == "text":
                texts = "metadata->>'note', metadata->>'$.new[0]'"
            where = f"source = 'source' AND '{caption}' IN ({texts})"
            self._forget_rows(where, set(self.model.owners_by_caption[caption]), with_copies)

    def forget_left_out(self) -> None:
        """Forget a row that no run has read. Its copies must go too."""
        model = self.model
        unread = [s for s in model.left_out if s.id not in model.contents_by_id]
        if not unread:
            return
        sample = unread[0]
        request = ("--where", f"sample_id = '{sample.id}'", "--keep-copies", "--yes")
        self.driver.run_command("forget", *request)
        model.forgotten_keys.add(model.key_of(sample))
        self._note_removal({model.parts_of(sample.row.content).whole})

    def forget_item(self, number: int, with_copies: bool) -> None:
        item = self.model.inputs.items[number]
        if item in self.model.items:
            where = f"source = '{item.media}' AND starts_with(table_row, 'delivery-{number}/')"
            self._forget(where, [parts_of_item(item)], with_copies)

    def _forget_rows(self, where: str, ids: set[str], with_copies: bool) -> None:
        """Forget the rows with these ids, and any duplicates, by a condition that selects them."""
        model = self.model
        samples = [sample for sample in model.samples if sample.id in ids]
        if not where.startswith("sample_id") and not model.unread_ids.isdisjoint(ids):
            return  # The model does not know what the workspace knows about their contents.
        histories = [model.contents_by_id.get(id_, ()) for id_ in ids]
        if where.startswith("sample_id"):
            contents = {sample.row.content for sample in samples}
        elif ids and all(len(history) == 1 for history in histories):
            contents = set().union(*histories)
        else:  # The model does not know which of several contents has met the condition.
            return

        duplicates = [other for sample in samples for other in model.copies_of(sample)]
        must_ask = any(other.id not in ids for other in duplicates)
        # A takedown also keeps the other form of an image out, unless its copies may stay.
        twins = {content ^ 1 for content in contents if self.driver.layout.media == "image"}
        twins -= contents
        present = {sample.row.content for sample in model.samples}.union(model.references)
        must_ask |= not twins.isdisjoint(present)
        # The model does not know what the workspace still has of the twins that it has seen.
        seen = {content for history in model.contents_by_id.values() for content in history}
        seen.update(content for item in model.inputs.items for content in item.contents)
        seen.update(sample.row.content for sample in model.left_out)
        seen.update(model.inputs.references)
        shared = {content for item in model.inputs.items for content in item.contents}
        keeps_copies = bool(twins & (seen - present | shared))
        with_copies &= not keeps_copies
        if with_copies:
            contents.update(other.row.content for other in duplicates)
            contents.update(*map(model.references_of, samples))
            contents |= twins & present
        parts = [model.parts_of(content) for content in contents]
        self._forget(where, parts, with_copies, must_ask, twins - present, keeps_copies)
        # A row that has left the source may have expired, and then its key is not blocked.
        model.forgotten_keys.update(
            model.key_by_id[id_] for id_ in filter(self.driver.is_blocked, ids)
        )

    def _forget(
        self,
        where: str,
        requested: list[Parts],
        with_copies: bool,
        must_ask: bool = False,
        absent_twins: Iterable[int] = (),
        keeps_copies: bool = False,
    ) -> None:
        """Run a takedown, first without options. If it affects other samples, it must stop."""
        shared_files = self.model.find_shared_files(requested)
        request = ("forget", "--where", where)
        error = "skipped" if keeps_copies else self.driver.try_command(*request)
        assert error or not (must_ask or shared_files), "forget did not ask"
        if error:
            # It may also ask about deleted rows that earlier versions and packs still contain.
            assert_equal("outputs after a refusal", self._read_outputs(), self.outputs)
            choice = "--with-copies" if with_copies else "--keep-copies"
            self.driver.run_command(*request, choice, "--yes")

        files = {file for parts in requested for file in parts.files}
        if error and not with_copies:  # A file also stays if only such a deleted row shares it.
            files = set(filter(self.driver.is_blocked, files - shared_files))
        files.update(absent_twins if with_copies or not error else ())
        self._note_removal({parts.whole for parts in requested} | files)

    def _note_removal(self, contents: set) -> None:
        """Remove the contents that a takedown has removed from the model too, and compare both."""
        contents_by_id = self.model.contents_by_id.copy()
        cleared = self.model.forget(contents)
        cleared_contents = {content for id_ in cleared for content in contents_by_id[id_]}
        self.model.release_answers(cleared_contents, self.driver.scan_answers())
        for sample in self.model.left_out:  # Its index may show that it has one of the contents.
            if self.driver.is_blocked(sample.id):
                self.model.forgotten_keys.add(self.model.key_of(sample))
        for labels, name in ((self.model.labels, "good"), (self.model.corrections, "override")):
            for id_ in cleared - self.driver.read_labelled_ids(name):
                labels.pop(id_, None)
        self._check_removal()

    def _check_removal(self) -> None:
        """The forgotten contents have left all files, and all other samples have stayed."""
        remaining = set(map(self.model.document_of, self.model.samples))
        remaining.update(map(Document, FINISHED_CONTENTS))
        before = self.outputs
        self.outputs = self._read_outputs()
        for (name, split), documents in self.outputs.items():
            self.model.check_forgotten(name, documents)
            lost = Counter(before[name, split]) - Counter(documents)
            assert_equal(f"other documents lost from {name}", remaining & lost.keys(), set())
        self._check_markers()

        was_trained = any(self.model.is_forgotten(d.content) for d in self.trained)
        for stage in STAGES if was_trained else ():
            assert f"/{stage}/checkpoints/" in self.driver.output, f"forget did not name {stage}"
        if STAGES[0] in self.driver.output:  # Samples that were only cleared have left the trace.
            packed = self.outputs[PACKS, "train"]
            self.trained = [document for document in self.trained if document in packed]
