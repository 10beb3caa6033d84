"""From frames to captions and documents of clips: parts, errors, retries and inputs."""

import dataclasses
import threading
from collections.abc import Iterator
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest

from nextscale.infra.image.pixels import encode_jpeg
from nextscale.infra.schema import AMENDMENTS, FRAMES, SAMPLES, doc_id, sample_id
from nextscale.infra.sequence.paper_schedules import nearest_row
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.decision_schemas import DECISIONS
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.operators.vlm.transitions import Transitions
from nextscale.pipelines.decisions.columns import ScoredPart, rule_columns
from nextscale.pipelines.decisions.decide import Decision, decide
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.engine.execution import run_phase
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import check_columns
from nextscale.pipelines.engine.pool import Pool, Retry
from nextscale.pipelines.engine.reuse import split_part
from nextscale.pipelines.engine.row_inputs import FILE_VERSION
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.videos import LevelDocuments, TransitionTexts, VideoRecipe
from nextscale.pipelines.sources.parts import DatasetPart, dataset_parts
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.build_documents.clips import clip_document_phase
from nextscale.pipelines.stages.extract_codes.document_inputs import DocumentInput
from nextscale.pipelines.stages.inputs import KeptInput
from nextscale.pipelines.stages.recaption.clips import CLIP_CAPTIONS, FramesInput, transition_phase
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from tests.chat_server import chat_server, completion
from tests.pipelines.conftest import this_process
from tests.pipelines.stages.recaption.example_captions import HOSTILE_CAPTIONS

ANSWER = "The cup slides to the left."
FAILED = {"stage": "frames", "type": "timeout", "message": "the decoder hangs"}
LEVEL = 256


@dataclasses.dataclass
class Clips:
    """Kept clips of two sources, with their frames in slices."""

    storage: Storage
    sources: tuple[Source, ...]
    samples: tuple[TableRecord, ...]
    decisions: TableRecord
    parts: tuple[DatasetPart, ...]
    frames: TableRecord

    def recipe(self, operator: Transitions | None = None) -> VideoRecipe:
        pools = Pool(batch_rows=4, unit_rows=5), Pool(batch_rows=3, unit_rows=4)
        return VideoRecipe(
            dataset="clips",
            workspace=self.storage.path(),
            sources=self.sources,
            transitions=TransitionTexts(operator=operator or Transitions(), pool=pools[0]),
            documents=LevelDocuments(level=LEVEL, pool=pools[1]),
        )

    def transitions(self, **settings: Any) -> Phase:
        return transition_phase(self.recipe(Transitions(**settings)), self.parts, self.frames)

    def documents(self, captions: TableRecord, decisions: TableRecord | None = None) -> Phase:
        return clip_document_phase(self.recipe(), self.parts, self.frames, captions, decisions)


@pytest.fixture
def clips(tmp_path: Path) -> Clips:
    return make_clips(Storage(str(tmp_path / "workspace")))


def make_clips(storage: Storage, num_kept: int = 100) -> Clips:
    """Write 25 clips per source. Some are rejected, and some frames failed."""
    sources = tuple(
        Source(name=name, kind="folder", path="/clips", media="video") for name in ("old", "new")
    )
    samples = []
    judged = []
    for source in sources:
        rows = [
            {
                "sample_id": sample_id(source.name, f"{number}.mp4"),
                "source": source.name,
                "key": f"{number}.mp4",
                "uri": f"{number % 3}.mp4",
                "start_s": 10.0 * number,
                "media": "video",
                "caption": f"Clip {number} of a cup." if number % 3 else None,
                "metadata": "{}",
            }
            for number in range(25)
        ]
        samples.append(write(storage, f"samples/{source.name}", SAMPLES, [rows[:15], rows[15:]]))
        judged += [rows[:15], rows[15:]]
    decisions = [
        [
            {
                "sample_id": row["sample_id"],
                "status": "kept" if number % 5 and number < num_kept else "rejected",
            }
            for number, row in enumerate(part)
        ]
        for part in judged
    ]
    decided = write(storage, "decisions/clips", DECISIONS, decisions)
    parts = dataset_parts(sources, tuple(samples), slice_rows=8)
    assert [part.slices for part in parts] == [2, 2] * 4
    chosen = KeptInput(parts, decided, media=False)
    frames = [
        [frames_of(row) for row in chosen.rows(storage, number).to_pylist()]
        for number in range(len(parts))
    ]
    record = write(storage, f"frames/clips-{LEVEL}", FRAMES, frames)
    return Clips(storage, sources, tuple(samples), decided, parts, record)


def frames_of(sample: dict[str, Any]) -> dict[str, Any]:
    number = int(sample["key"].partition(".")[0])
    if number % 7 == 1:
        return {"sample_id": sample["sample_id"], "error": FAILED}
    candidates = []
    for place in range(2 + 2 * (number % 4)):
        image = jpeg(sample["source"], number, place) if place % 2 == 0 else None
        candidates.append(
            {
                "timestamp_s": sample["start_s"] + 2.0 * place,
                "kept": image is not None,
                "flow": [1.0] * 128,
                "width": LEVEL,
                "height": LEVEL,
                "cropped": 0.0,
                "image": image,
            }
        )
    return {"sample_id": sample["sample_id"], "candidates": candidates}


@cache
def jpeg(source: str, number: int, place: int) -> bytes:
    """Return a frame of the level, in one colour."""
    height, width = nearest_row(1, 1).image_size(LEVEL)
    colour = np.array([200 if source == "old" else 50, 10 * number, 20 * place], np.uint8)
    return encode_jpeg(np.broadcast_to(colour, (height, width, 3)).copy(), 90)


def write(
    storage: Storage, table: str, schema: pa.Schema, parts: list[list[dict[str, Any]]]
) -> TableRecord:
    """Write a table of these rows, as a phase does."""
    files = []
    for number, rows in enumerate(parts):
        plain = pa.schema([field.remove_metadata() for field in schema])
        data = pa.Table.from_pylist(rows, schema=plain)
        file = f"part-{number:05d}.parquet"
        version = storage.write_part(f"{table}/{file}", data, schema, "sample_id")
        failed = sum(row.get("error") is not None for row in rows)
        files.append(
            Part(
                file, len(rows), failed, f"{table.rpartition('/')[2]}/{number:05d}", version=version
            )
        )
    record = TableRecord(table, table, table, "sample_id", tuple(files))
    records.save_record(storage, record)
    return record


def rows_of(storage: Storage, record: TableRecord) -> list[list[dict[str, Any]]]:
    """Return the rows of each part."""
    return [storage.read_table(record.path(n)).to_pylist() for n in range(len(record.parts))]


@pytest.fixture
def endpoint(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[dict[str, Any], list[Any]]]:
    """Yield the settings for a server, and its first answers: texts or (status, body)."""
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    answers: list[Any] = []
    lock = threading.Lock()

    def respond(request: Any) -> tuple[int, bytes]:
        kinds = [part["type"] for part in request["messages"][0]["content"]]
        assert kinds == ["text", "image_url", "text", "image_url", "text"]
        with lock:
            answer = answers.pop(0) if answers else ANSWER
        return answer if isinstance(answer, tuple) else (200, completion(answer))

    with chat_server(respond) as url:
        yield {"engine": "openai", "base_url": url, "model": "m"}, answers


@pytest.mark.parametrize("whole", [True, False])
def test_every_clip_has_its_own_frames(clips: Clips, whole: bool) -> None:
    clip_input = FramesInput(clips.parts, clips.frames, whole=whole)
    # Each of the two sources has two parts, and each part has two slices.
    assert clip_input.num_parts == (4 if whole else 8)
    frames = rows_of(clips.storage, clips.frames)
    samples = {
        row["sample_id"]: row
        for record in clips.samples
        for part in rows_of(clips.storage, record)
        for row in part
    }
    if whole:
        # A whole part has the frames of its two slices.
        frames = [frames[n] + frames[n + 1] for n in range(0, 8, 2)]
    for number, expected in enumerate(frames):
        rows = clip_input.rows(clips.storage, number)
        assert rows.nbytes < 20_000  # The rows do not contain the images yet.
        loaded = clip_input.load(clips.storage, rows)
        assert loaded.column_names == list(clip_input.columns)
        assert loaded.schema.field("candidates").type == FRAMES.field("candidates").type

        # Each row has the frames and the error of its clip, and
        # otherwise the columns of its sample.
        for row, frame in zip(loaded.to_pylist(), expected, strict=True):
            assert row.pop("candidates") == frame["candidates"]
            assert row.pop("error") == frame["error"]
            # The version is 0, because no phase has computed the frames.
            assert row.pop(FILE_VERSION) == 0
            assert {row.pop(name) for name in AMENDMENTS.names} == {None}
            assert row == {k: v for k, v in samples[row["sample_id"]].items() if k != "error"}
        # Any subset of the rows, such as a batch or a retry, gets the same frames.
        indices = pa.array([0, len(rows) // 2, len(rows) - 1])
        assert clip_input.load(clips.storage, rows.take(indices)).equals(loaded.take(indices))
        empty_batch = clip_input.load(clips.storage, rows.slice(0, 0))
        assert (len(empty_batch), empty_batch.schema) == (0, loaded.schema)


def test_images_are_read_only_for_requests(clips: Clips, endpoint: Any) -> None:
    settings, _ = endpoint
    # The column `candidates` has the frames. Only the last phase sends them to a model.
    assert "candidates" not in clips.transitions().input.columns
    assert "candidates" not in clips.transitions(engine="given").input.columns
    assert "candidates" in clips.transitions(**settings).input.columns


@pytest.mark.integration
@pytest.mark.parametrize("engine", ["none", "given"])
def test_clips_get_captions_and_documents_without_a_model(clips: Clips, engine: str) -> None:
    phase = clips.transitions(engine=engine)
    check_columns(phase)
    captions = materialize(clips.storage, phase)
    rows = rows_of(clips.storage, captions)
    # Captions have the parts of the decisions and the rows of the frames.
    decisions = rows_of(clips.storage, clips.decisions)
    for part, decision_rows in zip(rows, decisions, strict=True):
        kept = {row["sample_id"] for row in decision_rows if row["status"] == "kept"}
        assert {row["sample_id"] for row in part} == kept

    # Some clips of the fixture have frames that timed out, and some have no given caption.
    failed = [row for part in rows for row in part if row["error"]]
    types = {row["error"]["type"] for row in failed}
    assert types == ({"timeout"} if engine == "none" else {"timeout", "no_caption"})

    # Each clip has one document, with its caption before its frames.
    document_phase = clips.documents(captions)
    check_columns(document_phase)
    document_record = materialize(clips.storage, document_phase)
    assert document_record.metadata == {"level": LEVEL, "dataset": "clips"}
    by_sample = {row["sample_id"]: row for part in rows for row in part}
    num_documents = 0
    for row in [row for part in rows_of(clips.storage, document_record) for row in part]:
        [sample] = row["sample_ids"]
        assert row["doc_id"] == doc_id("clips", "interleaved", [sample])
        assert row["task"] == "interleaved"
        assert row["error"] == by_sample[sample]["error"]
        num_documents += 1
        if row["error"] is None:
            kinds = [segment["kind"] for segment in row["segments"]]
            texts = [by_sample[sample]["text"]] if by_sample[sample]["text"] else []
            assert kinds == ["text"] * len(texts) + ["image"] * (len(kinds) - len(texts))
            assert [segment["text"] for segment in row["segments"][: len(texts)]] == texts
    assert num_documents == len(by_sample)


@pytest.mark.integration
def test_transitions_alternate_with_frames_and_all_tokens_have_loss(
    clips: Clips, endpoint: Any
) -> None:
    settings, _ = endpoint
    captions = materialize(clips.storage, clips.transitions(**settings))
    documents = materialize(clips.storage, clips.documents(captions))
    # Documents have the parts of the frames.
    sizes = [part.num_rows for part in clips.frames.parts]
    assert [part.num_rows for part in documents.parts] == sizes
    rows = {row["doc_id"]: row for part in rows_of(clips.storage, documents) for row in part}
    assert any(row["source"] == "new" for row in rows.values())
    valid_rows = [row for row in rows.values() if row["error"] is None]
    for row in valid_rows:
        segments = row["segments"]
        # After an optional caption, images alternate with the model's answers.
        if segments[0]["kind"] == "text":
            assert segments[0]["text"].startswith("Clip ")
            segments = segments[1:]
        assert [segment["kind"] for segment in segments[::2]] == ["image"] * len(segments[::2])
        assert [segment["text"] for segment in segments[1::2]] == [ANSWER] * len(segments[1::2])
        assert all(segment["loss"] for segment in segments)

    # Tokenize two of the documents.
    two_rows = (
        DocumentInput(documents).rows(clips.storage, 0).filter(pc.field("error").is_null())[:2]
    )
    batch = DocumentInput(documents).load(clips.storage, two_rows)
    for row in ExtractCodes()(batch).to_pylist():
        assert row["error"] is None
        # The end of the document is a separate text if its last segment is an image.
        kinds = [segment["kind"] for segment in rows[row["doc_id"]]["segments"]]
        assert [segment["kind"] for segment in row["segments"]] == [*kinds, "text"]
        # Every position except the first is predicted.
        assert row["num_loss"] == row["num_tokens"] - 1


@pytest.mark.integration
def test_a_retry_only_requests_failed_clips(clips: Clips, endpoint: Any) -> None:
    settings, answers = endpoint
    settings |= {"concurrency": 1, "max_retries": 0}
    # Two requests fail, which are too far apart to belong to the same clip.
    answers += [*[ANSWER] * 3, (500, b"down"), *[ANSWER] * 25, (400, b"refused")]
    phase = clips.transitions(**settings)
    first_captions = materialize(clips.storage, phase)
    old_parts = rows_of(clips.storage, first_captions)
    error_types = {
        row["sample_id"]: row["error"]["type"] for part in old_parts for row in part if row["error"]
    }
    # The error `timeout` comes from the frames, and the other errors come from requests.
    failed_request_ids = {id_ for id_, type_ in error_types.items() if type_ != "timeout"}
    assert sorted(error_types[id_] for id_ in failed_request_ids) == ["http_400", "http_500"]
    documents = clips.documents(first_captions)
    document_record = materialize(clips.storage, documents)
    assert sum(part.num_failed for part in document_record.parts) == len(error_types)

    # A retry does not compute clips whose frames failed.
    job = Job(clips.storage, phase, first_captions, Retry())
    # `split_part` returns the rows that a job would compute in each of the four parts.
    pending_ids = {
        id_ for part in range(4) for id_ in split_part(job, part).rows["sample_id"].to_pylist()
    }
    assert pending_ids == failed_request_ids
    answers += ["An answer to the retry."] * 2
    retried_captions = materialize(clips.storage, phase, Retry())
    assert not answers  # Two requests were sent.

    # Only the two failed clips change, and only by the answer that was missing.
    for old_part, new_part in zip(old_parts, rows_of(clips.storage, retried_captions), strict=True):
        for old_row, new_row in zip(old_part, new_part, strict=True):
            if old_row["sample_id"] not in failed_request_ids:
                assert new_row == old_row
            else:
                assert new_row["error"] is None
                texts = [transition["text"] for transition in new_row["transitions"]]
                assert sorted(set(texts) - {ANSWER}) == ["An answer to the retry."]

    # Documents of the other clips are reused.
    new_documents = clips.documents(retried_captions)
    assert new_documents.row_spec == documents.row_spec
    # Documents have eight parts, like the frames.
    job = Job(clips.storage, new_documents, document_record)
    pending_ids = {
        id_ for part in range(8) for id_ in split_part(job, part).rows["sample_id"].to_pylist()
    }
    assert pending_ids == failed_request_ids


@pytest.mark.integration
def test_only_new_clips_get_captions_and_documents_computed(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path / "workspace"))
    # At first, only clips among the first eight of each part are kept. Later, more are kept.
    few_clips = make_clips(storage, num_kept=8)
    captions = materialize(storage, few_clips.transitions())
    documents = materialize(storage, few_clips.documents(captions))
    all_clips = make_clips(storage)
    # The first set has the earlier clips, and the second has all clips.
    ids = [
        {row["sample_id"] for part in rows_of(storage, record) for row in part}
        for record in (captions, all_clips.frames)
    ]

    # `split_part` returns the rows that a job would compute. Captions have four parts.
    job = Job(storage, all_clips.transitions(), captions)
    pending_ids = {
        id_ for part in range(4) for id_ in split_part(job, part).rows["sample_id"].to_pylist()
    }
    assert pending_ids == ids[1] - ids[0]

    # The eight parts of the documents also compute only the new clips.
    all_captions = materialize(storage, all_clips.transitions())
    job = Job(storage, all_clips.documents(all_captions), documents)
    pending_ids = {
        id_ for part in range(8) for id_ in split_part(job, part).rows["sample_id"].to_pylist()
    }
    assert pending_ids == ids[1] - ids[0]


def test_a_clip_with_too_few_frames_gets_a_caption_but_no_document(clips: Clips) -> None:
    storage = clips.storage
    too_few_frames = {"stage": "frames", "type": "too_few_frames", "message": "1 frame qualifies"}
    parts = rows_of(storage, clips.frames)
    # Mark all clips as having too few frames, unless they already have another error.
    for row in chain(*parts):
        row["error"] = row["error"] or too_few_frames
    clips.frames = write(storage, clips.frames.table, FRAMES, parts)

    # The first request fails, so one clip only gets its caption in the retry.
    failures = [(500, b"down")]
    with chat_server(lambda _: failures.pop() if failures else (200, completion(ANSWER))) as url:
        model = {"engine": "openai", "base_url": url, "model": "m", "max_retries": 0}
        phase = clips.transitions(**model, caption_prompt="caption_clip.txt", between_frames=False)
        materialize(storage, phase)
        assert not failures
        captions = materialize(storage, phase, Retry())

    errors = {row["sample_id"]: row["error"] for row in chain(*parts)}
    captioned = {row["sample_id"] for row in chain(*rows_of(storage, captions)) if row["text"]}
    assert captioned == {id_ for id_, error in errors.items() if error == too_few_frames}

    # Every document has the error of its frames.
    documents = rows_of(storage, materialize(storage, clips.documents(captions)))
    assert {row["sample_ids"][0]: row["error"] for row in chain(*documents)} == errors


def test_captions_depend_on_the_frames(clips: Clips) -> None:
    """This is also true without an engine, because captions inherit the errors of the frames."""
    # Another version of one part of the frames changes the fingerprint of the captions.
    first, *parts = clips.frames.parts
    parts = (dataclasses.replace(first, version="other"), *parts)
    changed_clips = dataclasses.replace(
        clips, frames=dataclasses.replace(clips.frames, parts=parts)
    )
    assert changed_clips.transitions().fingerprint != clips.transitions().fingerprint

    # The engine, the prompt and the language change the results. Concurrency and URL do not.
    settings: Any = {"engine": "openai", "base_url": "http://localhost/v1", "model": "m"}
    # `row_spec` identifies the results. The prompt "?" is an arbitrary other prompt.
    specs = {
        clips.transitions(**changed).row_spec
        for changed in ({}, settings, settings | {"prompt": "?"}, settings | {"language": "en"})
    }
    assert len(specs) == 4
    equivalent_phase = clips.transitions(
        **settings | {"concurrency": 3, "base_url": "http://there/v1"}
    )
    assert equivalent_phase.row_spec in specs


@pytest.mark.integration
def test_caption_rules_decide_which_clips_become_documents(clips: Clips, endpoint: Any) -> None:
    settings, answers = endpoint
    refusal = "I'm sorry, but I can't help with that."
    # The first three answers are refusals, which fail the checks.
    answers += [refusal] * 3
    captions = materialize(clips.storage, clips.transitions(**settings, concurrency=1))
    rules = (
        Rule(name="checked", keep="len(checks) = 0"),
        Rule(name="long", keep="len(transitions) >= 2"),
    )
    Decide(rules=rules).check(rule_columns(CLIP_CAPTIONS))
    parts = dataset_parts(clips.sources, clips.samples)
    scored_parts = tuple(ScoredPart(place, (), captions=captions) for place in parts)
    decision = Decision("clips", scored_parts, Decide(rules=rules), "caption_decisions")
    decisions = decide(clips.storage, decision)
    documents = materialize(clips.storage, clips.documents(captions, decisions))

    # Only the clips that pass both rules have documents, and no refusal reaches them.
    kept_ids = {
        row["sample_id"]
        for part in rows_of(clips.storage, captions)
        for row in part
        if not row["error"] and not row["checks"] and len(row["transitions"]) >= 2
    }
    document_rows = [row for part in rows_of(clips.storage, documents) for row in part]
    assert {sample for row in document_rows for sample in row["sample_ids"]} == kept_ids
    assert not any(row["error"] for row in document_rows)
    segments = [segment for row in document_rows for segment in row["segments"]]
    texts = {segment["text"] for segment in segments if segment["kind"] == "text"}
    assert ANSWER in texts
    assert refusal not in texts


@pytest.mark.integration
def test_hostile_answers_are_treated_as_plain_text(clips: Clips, endpoint: Any) -> None:
    settings, answers = endpoint
    answers += HOSTILE_CAPTIONS
    captions = materialize(clips.storage, clips.transitions(**settings))
    documents = materialize(clips.storage, clips.documents(captions))
    document_rows = [row for part in rows_of(clips.storage, documents) for row in part]
    texts = {s["text"] for row in document_rows for s in row["segments"] or () if s["text"]}
    # The texts are stored unchanged, except for lone surrogates and surrounding spaces.
    expected = {text.encode("utf-8", "replace").decode().strip() for text in HOSTILE_CAPTIONS}
    # An answer that fails a check is only left out.
    caption_rows = [row for part in rows_of(clips.storage, captions) for row in part]
    dropped = {
        text["text"]: text["checks"] for row in caption_rows for text in row["variants"] or ()
    }
    assert dropped[""] == ["empty"]
    assert expected - texts == dropped.keys()
    assert all(row["error"]["type"] != "no_text" for row in document_rows if row["error"])


def test_captions_that_do_not_match_the_frames_raise_an_assertion_error(clips: Clips) -> None:
    captions = materialize(clips.storage, clips.transitions())
    part = rows_of(clips.storage, captions)[0]
    # Overwrite all four parts of the captions with rows that lack the first clip.
    write(clips.storage, "captions/clips", CLIP_CAPTIONS, [part[1:]] * 4)
    record = records.load_record(clips.storage, "captions/clips")
    assert record is not None
    with pytest.raises(AssertionError, match="different clips"):
        clips.documents(record).input.rows(clips.storage, 0)


def test_tables_do_not_depend_on_ray(clips: Clips, endpoint: Any, ray_session: None) -> None:
    settings, _ = endpoint
    storage = clips.storage
    with this_process():
        captions = materialize(storage, clips.transitions(**settings))
    # Keep the bytes of the four parts that this process has computed without Ray.
    local_parts = [storage.read(captions.path(n)) for n in range(4)]
    storage.remove("captions")
    # Ray workers compute the table in units and batches.
    ray_captions = run_phase(storage, clips.transitions(**settings))
    assert [storage.read(ray_captions.path(n)) for n in range(4)] == local_parts
