"""Build a workspace with millions of synthetic rows, for benchmarks of steps that read all rows.

A real run on a few photographs is the template. The rows of its samples, scores, captions,
documents and tokens are repeated with new ids, in parts of the real sizes. Duplicates and decisions
are really computed. Samples refer to the photographs, so that pages have thumbnails. Documents have
a tiny image, and tokens have no codes unless ``with_codes`` is set.

Each addition has new parts, as new files of a source do: `[1000000, 10000]` grows by 1%.
FOLDER/recipe.yaml is the recipe for commands that only read. A run would replace the tables.
"""

import io
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from PIL import Image

from nextscale.examples.demo.photographs import read_photographs
from nextscale.infra.schema import digest, doc_id, sample_id
from nextscale.infra.sql.catalog_file import write_catalog
from nextscale.infra.store.part_files import part_file
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.table import Table, TableAction, load_existing, materialize
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import curate
from nextscale.pipelines.stages.extract_codes.token_tables import token_phases

PART_ROWS = 100_000
NUM_PHOTOGRAPHS = 8
COPY_FRACTION, FAILED_FRACTION = 0.03, 0.001
TOPICS = ("human", "landscape", "food", "animal", "plant", "vehicle", "other")
RECIPE = """\
dataset: large
workspace: workspace
sources: [{name: web, kind: folder, path: photographs}]
encoder: {model: google/siglip2-base-patch16-224}
scores:
  - {name: heuristics, operators: [perceptual_hash, clarity, borders, colour]}
  - {name: models, operators: [aesthetics, topics, similarity]}
duplicates: {}
decide:
  rules:
    - {name: small, keep: "least(width, height) >= 256"}
    - {name: blurred, keep: "clarity > 0.3"}
    - {name: rare, keep: "clarity < 0.99998"}
    - {name: duplicate, keep: "NOT (exact_duplicate OR perceptual_duplicate)"}
    - {name: aesthetic, keep: "aesthetic > 3.9"}
captions:
  operator: {engine: given}
  rules: [{name: bad_caption, keep: "len(checks) = 0"}]
documents: {level: 256}
tokenizer: {use: nextscale}
tokenize: {operator: {level: 256}}
pack: {packing: {tokens_per_pack: 20480}}
"""


def build(
    folder: Path,
    additions: Sequence[int],
    overrides: Sequence[str] = (),
    run: TableAction = materialize,
    with_codes: bool = False,
    part_rows: int = PART_ROWS,
) -> Recipe:
    """Update FOLDER/workspace to ``sum(additions)`` rows, up to the tokens. Returns its recipe.

    Parts that exist are kept. ``overrides`` change the recipe. ``run`` computes duplicates and
    decisions, so that a benchmark can measure them.
    """
    template = _run_template(folder)
    recipe = load_recipe(folder / "recipe.yaml", overrides)
    sizes = [min(part_rows, n - start) for n in additions for start in range(0, n, part_rows)]
    replicate = Replicate(template, tuple(sizes), run, with_codes)
    documents = curate(recipe, replicate)
    for phase in token_phases(recipe, documents):
        replicate(recipe.storage, phase)
    write_catalog(recipe.storage)
    return recipe


def _run_template(folder: Path) -> Storage:
    """Return the workspace of a real run that keeps all photographs."""
    if not (folder / "recipe.yaml").exists():
        (folder / "photographs").mkdir(parents=True, exist_ok=True)
        images = (Image.open(io.BytesIO(photo.read())) for photo in read_photographs())
        large = [image for image in images if min(image.size) >= 256][:NUM_PHOTOGRAPHS]
        for number, image in enumerate(large):
            image.thumbnail((512, 512))
            image.convert("RGB").save(folder / f"photographs/{number}.jpg")
            (folder / f"photographs/{number}.txt").write_text(f"Photograph {number} of a series.")
        (folder / "recipe.yaml").write_text(RECIPE)
    overrides = [f"workspace={folder / 'template'}", "decide.rules=[]"]
    recipe = load_recipe(folder / "recipe.yaml", overrides)
    if not records.load_record(recipe.storage, Tables.TOKENS.of(recipe.tokens_name)):
        for phase in token_phases(recipe, curate(recipe)):
            materialize(recipe.storage, phase)
    return recipe.storage


@dataclass(frozen=True)
class Replicate:
    """A `TableAction` that writes the tables of operators from the rows of the template."""

    template: Storage
    sizes: tuple[int, ...]  # rows of each part of the samples
    run: TableAction
    with_codes: bool

    def __call__(self, storage: Storage, table: Table) -> TableRecord:
        if not isinstance(table, PhaseSpec):
            return self.run(storage, table)
        started, original = time.time(), load_existing(self.template, table.table)
        rows = self.template.read_table(original.path(0))
        rows = self._without_media(rows.filter(rows["error"].is_null()))
        if Tables.SAMPLES.includes(table.table):
            plans = [(f"web/{n:05d}", digest(str(n), str(s))) for n, s in enumerate(self.sizes)]
        else:
            numbers = range(table.num_parts)
            plans = [(table.input.part(n).origin, table.part_fingerprint(n)) for n in numbers]
        old = records.load_record(storage, table.table)
        known = {part.fingerprint: part for part in old.parts} if old else {}
        parts = []
        for number, (origin, fingerprint) in enumerate(plans):
            if fingerprint not in known:
                new, file = self._rows(storage, table, number, rows), part_file(origin, fingerprint)
                version = storage.write_part(f"{table.table}/{file}", new, table.schema, table.key)
                num_failed = len(new) - new["error"].null_count
                known[fingerprint] = Part(file, len(new), num_failed, origin, fingerprint, version)
            parts.append(known[fingerprint])
        fingerprint = digest(table.row_spec, *(part.fingerprint for part in parts))
        record = replace(original, fingerprint=fingerprint, parts=tuple(parts))
        spec = {"operators": table.operators, **table.spec}
        return records.finish(storage, record, spec, table.inputs, started)

    def _without_media(self, rows: pa.Table) -> pa.Table:
        if "segments" not in rows.column_names:
            return rows
        tiny = io.BytesIO()
        Image.new("RGB", (2, 2)).save(tiny, "PNG")
        small = {"image": tiny.getvalue()}
        small |= {} if self.with_codes else {"input_xor": [], "target_codes": []}
        segments = [
            [{k: v and small.get(k, v) for k, v in segment.items()} for segment in document]
            for document in rows["segments"].to_pylist()
        ]
        return _set(rows, segments=segments)

    def _rows(self, storage: Storage, phase: PhaseSpec, part: int, template: pa.Table) -> pa.Table:
        kind = parse_table(phase.table).kind
        draw = np.random.default_rng([part, int(digest(phase.table)[:8], 16)])

        def repeat(count: int) -> pa.Table:
            return template.take(np.arange(count) % len(template))

        if kind == Tables.SAMPLES:
            keys = [f"{part}/{number}.jpg" for number in range(self.sizes[part])]
            words = draw.zipf(1.3, (len(keys), 3)).tolist()
            captions = [f"A photograph of {' and '.join(map(_word, row))}." for row in words]
            ids = [sample_id("web", key) for key in keys]
            return _set(repeat(len(keys)), sample_id=ids, key=keys, caption=captions)
        if kind == Tables.SCORES:
            ids = storage.read_table(phase.inputs[0].path(part), ["sample_id"])[0]
            return _draw_scores(_set(repeat(len(ids)), sample_id=ids), part, draw)
        if kind == Tables.CAPTIONS:
            ids = _kept(storage, phase.inputs[-1], part)
            samples = storage.read_table(phase.inputs[0].path(part), ["sample_id", "caption"])
            texts = samples["caption"].filter(pc.is_in(samples["sample_id"], ids))
            checks = [["loop"] if u < 0.01 else [] for u in draw.random(len(ids))]
            return _set(repeat(len(ids)), sample_id=ids, text=texts, checks=checks)
        if kind == Tables.DOCUMENTS:
            place = phase.input.parts[part]  # type: ignore[attr-defined]
            ids = _kept(storage, phase.inputs[-1], place.index)
            # The slices of `KeptInput.rows`
            low, high = (-(-(n << 32) // place.slices) for n in (place.slice, place.slice + 1))
            ids = ids.filter(pc.greater_equal(ids, f"{low:08x}"))
            ids = ids.filter(pc.less(ids, f"{high:08x}" if high < 1 << 32 else "g"))
            samples = [[id_] for id_ in ids.to_pylist()]
            documents = [doc_id("large", "t2i", sample_ids) for sample_ids in samples]
            rows = _set(repeat(len(ids)), doc_id=documents, sample_ids=samples)
        else:
            ids = storage.read_table(phase.inputs[0].path(part), ["doc_id", "sample_ids"])
            rows = _set(repeat(len(ids)), doc_id=ids["doc_id"], sample_ids=ids["sample_ids"])
        return _name_segments(rows)


def _draw_scores(rows: pa.Table, part: int, draw: np.random.Generator) -> pa.Table:
    """Return random scores. Some samples are copies within or across parts, and some fail."""
    count = len(rows)
    images = np.arange(count) + (part + 1 << 32)
    is_copy = draw.random(count) < COPY_FRACTION
    images[is_copy] = draw.integers(0, 2 * PART_ROWS, is_copy.sum())
    hashes = [digest(str(image)) for image in images.tolist()]
    error = {"stage": "decode", "type": "corrupt", "message": "synthetic"}
    values = {
        "sha256": [hash_ * 2 for hash_ in hashes],
        "content_hashes": [[(hash_ * 2, None, None)] for hash_ in hashes],
        "phash": [int(hash_[:16], 16) for hash_ in hashes],
        "width": draw.integers(200, 2000, count),
        "height": draw.integers(200, 2000, count),
        "clarity": draw.random(count) ** 0.5,
        # Later parts are better, so that a sample of only the first parts would be biased.
        "aesthetic": draw.normal(4.6 + 0.05 * (part % 10), 0.6, count),
        "caption_similarity": draw.normal(0.2, 0.05, count),
        "topic": np.array(TOPICS)[np.minimum(draw.geometric(0.4, count), len(TOPICS)) - 1],
        "error": [error if u < FAILED_FRACTION else None for u in draw.random(count)],
    }
    return _set(rows, **{name: v for name, v in values.items() if name in rows.column_names})


def _word(number: int) -> str:
    return "".join("bakedomisulaneto"[2 * int(digit) :][:2] for digit in f"{number + 8:o}"[:6])


def _kept(storage: Storage, decisions: TableRecord, part: int) -> pa.Array:
    rows = storage.read_table(decisions.path(part), ["sample_id", "status"])
    return rows["sample_id"].filter(pc.equal(rows["status"], "kept")).combine_chunks()


def _name_segments(rows: pa.Table) -> pa.Table:
    """Return documents whose segments have the id of the document's sample."""
    lists = rows["segments"].combine_chunks()
    fields = dict(zip(lists.type.value_type.names, lists.values.flatten(), strict=True))
    ids = pc.list_element(rows["sample_ids"], 0).take(pc.list_parent_indices(lists))
    fields["sample_id"] = pc.if_else(fields["sample_id"].is_null(), None, ids.combine_chunks())
    segments = pa.StructArray.from_arrays(list(fields.values()), list(fields))
    return _set(rows, segments=pa.ListArray.from_arrays(lists.offsets, segments))


def _set(rows: pa.Table, **columns: object) -> pa.Table:
    for name, values in columns.items():
        field = rows.field(name)
        if not isinstance(values, pa.Array | pa.ChunkedArray):
            values = pa.array(values, field.type)
        rows = rows.set_column(rows.column_names.index(name), field, values.cast(field.type))
    return rows
