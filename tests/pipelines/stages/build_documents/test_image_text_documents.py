"""From kept samples to tokens: captioning documents, text in images, inversion and repeats."""

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.draws import Purpose, uniform
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import DOCUMENTS, ERROR, TOKENS, doc_id
from nextscale.infra.sequence import layout
from nextscale.infra.sequence.schedules import parse_schedule
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.records import Part, RowFilter, TableRecord
from nextscale.operators.image.image_document import ImageText
from nextscale.pipelines.decisions.balance import Balance
from nextscale.pipelines.decisions.decide import Decision, decide
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.decisions.snapshot import decided
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import check_columns
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.reuse import split_part
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import check, curate
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.stages.extract_codes.document_inputs import DocumentInput
from nextscale.pipelines.stages.inputs import DocumentTasks, KeptInput, ScoreColumns
from nextscale.tokenize_offline.extract_codes import ExtractCodes

PROMPTS = ("Describe the image.", "What is in the image?")
SEED = 4


def document_phase(recipe: Recipe, decisions: TableRecord, ocr: TableRecord, share: float) -> Phase:
    """Return the phase of documents, some of them inverted, with the text in the image."""
    storage = recipe.storage
    samples, captions = (
        records.load_record(storage, table) for table in ("samples/some", "captions/mixed")
    )
    assert samples is not None
    assert captions is not None
    parts = dataset_parts(recipe.sources, (samples,), recipe.samples_per_part)
    operator = ImageText(prompts=PROMPTS, text=("{text}", " It reads: {ocr_text}"))
    phase = Phase(
        table="documents/mixed",
        key="doc_id",
        schema=DOCUMENTS,
        input=KeptInput(
            parts,
            decisions,
            captions,
            document=DocumentTasks("mixed", "t2i", share, SEED, has_other_text=True),
            scores=ScoreColumns(("ocr_text",), (ocr,)),
        ),
        num_parts=len(parts),
        operators=(operator,),
        pool=Pool(),
        inputs=(samples, captions, ocr, decisions),
        spec={"dataset": "mixed"},
        row_filter=RowFilter(tasks=f"t2i {share} {SEED}"),
    )
    check_columns(phase)
    return phase


def token_phase(documents: TableRecord) -> Phase:
    return Phase(
        table="tokens/mixed-256",
        key="doc_id",
        schema=TOKENS,
        input=DocumentInput(documents),
        num_parts=len(documents.parts),
        operators=(ExtractCodes(),),
        pool=Pool(),
        inputs=(documents,),
    )


@pytest.fixture
def ocr(curated: Recipe) -> TableRecord:
    """Scores of 4 images per part: three contain text, and the fourth does not."""
    storage = curated.storage
    samples = records.load_record(storage, "samples/some")
    assert samples is not None
    schema = pa.schema([("sample_id", pa.string()), ("ocr_text", pa.string()), ERROR])
    parts = []
    for number in range(len(samples.parts)):
        ids = storage.read_table(samples.path(number))["sample_id"].to_pylist()[:4]
        texts = [f"EXIT {{{number}}}" if n < 3 else None for n in range(len(ids))]
        table = pa.Table.from_pylist(
            [{"sample_id": i, "ocr_text": t} for i, t in zip(ids, texts, strict=True)],
            schema=pa.schema([field.remove_metadata() for field in schema]),
        )
        file = f"part-{number:05d}.parquet"
        version = storage.write_part(f"scores/some/ocr/{file}", table, schema, "sample_id")
        parts.append(Part(file, len(ids), version=version))
    return TableRecord("scores/some/ocr", "ocr", "ocr", "sample_id", tuple(parts))


def rows_of(storage: Storage, record: TableRecord) -> dict[str, dict]:
    tables = [storage.read_table(record.path(part)) for part in range(len(record.parts))]
    return {row[record.key]: row for row in pa.concat_tables(tables).to_pylist()}


def test_captioning_documents_have_loss_on_their_text_alone(
    curated: Recipe, ocr: TableRecord
) -> None:
    storage = curated.storage
    decisions = records.load_record(storage, "decisions/mixed")
    assert decisions is not None
    # The share 0.5 turns about half of the samples into captioning tasks ("i2t").
    documents = materialize(storage, document_phase(curated, decisions, ocr, 0.5))
    documents_by_id = rows_of(storage, documents)
    ocr_texts = {row["sample_id"]: row["ocr_text"] for row in rows_of(storage, ocr).values()}
    captions = records.load_record(storage, "captions/mixed")
    assert captions is not None
    texts = {row["sample_id"]: row["text"] for row in rows_of(storage, captions).values()}

    # A sample's id determines its task. The text with loss is the caption and any OCR text.
    for id_, row in documents_by_id.items():
        [sample_id] = row["sample_ids"]
        assert row["task"] == (
            "i2t" if uniform(Purpose.INVERSION, sample_id, SEED) < 0.5 else "t2i"
        )
        assert id_ == doc_id("mixed", row["task"], [sample_id])
        if row["error"] is None:
            suffix = f" It reads: {ocr_texts[sample_id]}" if ocr_texts.get(sample_id) else ""
            [text] = [s for s in row["segments"] if s["kind"] == "text" and s["loss"]]
            assert text["text"] == texts[sample_id] + suffix

    # The tokens have the same tasks, and their counts match the layout.
    tokens = rows_of(storage, materialize(storage, token_phase(documents)))
    assert tokens.keys() == documents_by_id.keys()
    valid_rows = [row for row in tokens.values() if row["error"] is None]
    assert {row["task"] for row in valid_rows} == {"t2i", "i2t"}
    vocabulary = layout.Vocabulary(ExtractCodes().metadata["num_codes"])
    for row in valid_rows:
        assert row["task"] == documents_by_id[row["doc_id"]]["task"]
        segments = [as_layout(segment) for segment in row["segments"]]
        sequence = layout.layout([segments], vocabulary)
        losses = [isinstance(segment, layout.Text) and segment.loss for segment in segments]
        counts = (row["num_tokens"], row["num_loss"], row["num_pairs"])
        assert counts == layout.count(segments)[:3]
        # A negative target marks a position without loss.
        assert row["num_loss"] == int((sequence.targets >= 0).sum())
        if row["task"] == "i2t":
            image, prompt, text = segments
            assert isinstance(image, layout.Image)
            assert isinstance(prompt, layout.Text)
            assert isinstance(text, layout.Text)
            # The image and the prompt are conditions, so only the caption has loss.
            assert (image.role, image.has_loss, losses) == (
                "condition",
                False,
                [False, False, True],
            )
            assert row["num_loss"] == len(text.ids)
            # The image has two more tokens, <boi> and <eoi>.
            assert row["num_tokens"] == image.num_codes + 2 + len(prompt.ids) + len(text.ids)
            # Each text id, with <|endoftext|> last, is predicted by the position before it.
            assert np.array_equal(sequence.targets[-len(text.ids) - 1 : -1], text.ids)
            assert (sequence.targets[: -len(text.ids) - 1] < 0).all()


def as_layout(segment: dict) -> layout.Text | layout.Image:
    if segment["kind"] == "text":
        return layout.Text(np.array(segment["text_ids"], np.int32), segment["loss"])
    names = ("input_xor", "target_codes", "role", "loss")
    return layout.Image(parse_schedule(segment["schedule"]), *(segment[name] for name in names))


def test_changing_inversion_or_repeats_computes_only_new_documents(
    curated: Recipe, ocr: TableRecord
) -> None:
    storage = curated.storage
    parts = decided(storage, "mixed", curated.sources).parts

    def judged(repeats: int) -> TableRecord:
        balance = Balance(by="format", target={"PNG": 0.4}, max_repeats=repeats)
        return decide(storage, Decision("mixed", parts, Decide(balance=balance)))

    def to_compute(phase: Phase, previous: TableRecord) -> set[str]:
        """Return the ids that a run of the phase would compute, given the previous version."""
        assert phase.row_spec == previous.row_spec
        assert phase.fingerprint != previous.fingerprint
        job = Job(storage, phase, previous)
        pending_rows = [split_part(job, part).rows for part in range(phase.num_parts)]
        return {id_ for rows in pending_rows for id_ in rows["doc_id"].to_pylist()}

    without_repeats = judged(1)
    kept_ids = {
        id_ for id_, row in rows_of(storage, without_repeats).items() if row["status"] == "kept"
    }
    # The first run turns a share of 0.1 of the samples into captioning tasks ("i2t").
    documents = materialize(storage, document_phase(curated, without_repeats, ocr, 0.1))
    tokens = materialize(storage, token_phase(documents))

    # A larger share of inverted tasks only computes the documents whose task changes.
    inverted_phase = document_phase(curated, without_repeats, ocr, 0.6)
    # A sample is inverted if its random number from `uniform` is below the share.
    changed_ids = [id_ for id_ in kept_ids if 0.1 <= uniform(Purpose.INVERSION, id_, SEED) < 0.6]
    assert changed_ids
    assert to_compute(inverted_phase, documents) == {
        doc_id("mixed", "i2t", [i]) for i in changed_ids
    }

    # More repeats only compute the documents of newly kept samples.
    with_repeats = judged(3)
    rows = rows_of(storage, with_repeats)
    assert max(row["repeats"] for row in rows.values()) == 3
    added_ids = {id_ for id_, row in rows.items() if row["status"] == "kept"} - kept_ids
    phase = document_phase(curated, with_repeats, ocr, 0.1)
    task = {
        id_: "i2t" if uniform(Purpose.INVERSION, id_, SEED) < 0.1 else "t2i" for id_ in added_ids
    }
    new_doc_ids = {doc_id("mixed", task[i], [i]) for i in added_ids}
    assert to_compute(phase, documents) == new_doc_ids
    # Tokens of reused documents are reused as well.
    assert to_compute(token_phase(materialize(storage, phase)), tokens) == new_doc_ids


def test_images_without_captions_can_have_other_text(photos: Path, tmp_path: Path) -> None:
    folder = tmp_path / "images"
    folder.mkdir()
    shutil.copy(photos / "rocket.jpg", folder)
    tree = {
        "dataset": "d",
        "workspace": str(tmp_path / "workspace"),
        "sources": [{"name": "a", "kind": "folder", "path": str(folder)}],
        "scores": [{"name": "heuristics", "operators": ["clarity"]}],
    }
    # The image has no caption, so the recipe is refused until it names another text.
    with pytest.raises(ConfigError, match="or set `documents"):
        check(build_recipe(tree))  # type: ignore[arg-type]
    recipe: Any = build_recipe(tree | {"documents": {"text": ["{key}"]}})
    check(recipe)
    documents = curate(recipe, materialize)
    assert documents.num_failed == 0
