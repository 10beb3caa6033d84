"""The reference of all tables, from the schemas and the operators.

Texts and queries are in tables.md. ``nextscale stats`` lists the scores of a recipe,
including those of custom operators.
"""

import inspect
import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import MISSING, fields
from pathlib import Path
from typing import get_args

import pyarrow as pa

from docs.tools.shared_rows import Row, SectionRows, split_rows
from nextscale.infra.schema import (
    AMENDMENTS,
    CANDIDATE,
    CAPTIONS,
    CONTENTS,
    DOCUMENTS,
    FEATURES,
    FRAMES,
    LABELS,
    SAMPLES,
    TEXTS,
    TOKENS,
    column,
    unit_and_meaning,
)
from nextscale.infra.sql import training
from nextscale.infra.sql.view_columns import RENAMED, WIDENED
from nextscale.infra.tables.decision_schemas import (
    DECISIONS,
    DROPPED,
    DUPLICATES,
    HELD_OUT,
    OUTCOMES,
)
from nextscale.infra.tables.model_schemas import COMPARISONS, EVALUATIONS, TRAININGS
from nextscale.operators.media_columns import is_transient
from nextscale.operators.operator import NamedOperator
from nextscale.operators.video.flow.motion_statistics import STATISTICS
from nextscale.operators.video.shots import Shots
from nextscale.operators.video.video_duration import VideoDuration
from nextscale.operators.vlm.transitions import TRANSITIONS
from nextscale.operators.web.download_images import DOWNLOAD
from nextscale.packing.plan import PLAN
from nextscale.packing.shards import PACK_INDEX
from nextscale.pipelines.decisions.columns import score_schema
from nextscale.pipelines.stages.split_into_clips.shots import CUTS

TEXT = Path(__file__).with_name("tables.md").read_text(encoding="utf-8")
QUERIES = tuple(re.findall(r"\n([^\n]+)\n\n```sql\n(.+?);\n```", TEXT, re.DOTALL))
"""(question, SQL)"""

_, OPERATORS = get_args(NamedOperator)
COLUMNS_HEADER = "| column | type | unit | meaning |\n|---|---|---|---|"
DUCKDB_TYPES = {
    "string": "varchar",
    "binary": "blob",
    "large_binary": "blob",
    "bool": "boolean",
    "int8": "tinyint",
    "int16": "smallint",
    "int32": "integer",
    "int64": "bigint",
    "uint64": "ubigint",
    "halffloat": "float",
}

CANDIDATE_COLUMNS = {
    "timestamp_s": ("s", "time of the frame in its file"),
    "class": ("", "static, camera, object or cut"),
    "evidence": ("", "why the frame is kept or dropped, and the reason for its class"),
    "kept": ("", "whether the frame is in the clip's document"),
    "rank": ("", "importance among the frames that qualify, 0 first; null for the others"),
    "flow": ("pixels/s", "8 x 8 vectors (x, y), row by row, at the size of the flow"),
    "width": ("pixels", "of the stored image"),
    "height": ("pixels", "of the stored image"),
    "cropped": ("", "fraction of the frame's pixels that is cut off, for kept frames"),
    **{name: (unit, meaning) for name, unit, meaning in STATISTICS},
}
CANDIDATES = [
    column("sample_id", pa.string(), "", "the clip"),
    column("candidate", pa.int64(), "", "index of the frame in the clip, from 0, in time order"),
    *(column(f.name, f.type, *CANDIDATE_COLUMNS[f.name]) for f in CANDIDATE if f.name != "image"),
]
NOISE_VARIANT = column(
    "noise_variant", pa.int32(), "", "from 1; variant 0 of the same `dataset` is in `tokens`"
)

# Documented columns of `download_images.DOWNLOAD`.
DOWNLOAD_COLUMNS = {
    "url": ("", "name of the image in the source"),
    "status": ("", "ok, or why the image is missing, such as robots, opted_out or timeout"),
    "http_status": ("", "status of the last response; null without a response"),
    "message": ("", "details of an error"),
    "final_url": ("", "address after redirects"),
    "unix_s": ("s", "time of the first request, since 1970"),
    "seconds": ("s", "duration with retries and waiting"),
    "uri": ("", "file in the workspace, with the prefix `workspace:`"),
    "offset": ("bytes", "start of the image in `uri`"),
    "length": ("bytes", "length of the image"),
    "content_hash": ("", "SHA-256 of the image"),
}
DOWNLOADS = [
    *(SAMPLES.field(name) for name in ("source", "sample_id", "key")),
    *(column(f.name, f.type, *DOWNLOAD_COLUMNS[f.name]) for f in DOWNLOAD),
]

TRAINING_VIEWS = {
    "training_runs": "One row per run of `nextscale train`, until its packs are released.",
    "training_steps": "One row per step, without those that a resumed run has discarded.",
    "training_packs": "One row per pack that a step has read.",
    "training_documents": "One row per document, or piece of one, that a step has read.",
    "training_samples": "`training_documents` with a row for each sample of a document.",
}

TABLES: tuple[tuple[str, str, str, Iterable[pa.Field]], ...] = (
    ("videos", "videos/<source>/", "One row per video that is cut into clips.", SAMPLES),
    (
        "durations",
        "durations/<source>/",
        "One row per video, with its measured length.",
        score_schema((VideoDuration(),)).insert(1, SAMPLES.field("source")),
    ),
    (
        "cuts",
        "cuts/<source>/",
        "One row per section of a video, with the cuts in it.",
        CUTS.insert(2, SAMPLES.field("source")),
    ),
    (
        "shots",
        "shots/<source>/",
        "One row per video, with the clips that it is cut into.",
        score_schema((Shots(),)).insert(1, SAMPLES.field("source")),
    ),
    ("archives", "archives/<source>/", "Images in tars to which pairs refer.", SAMPLES),
    ("unjoined", "unjoined/<source>/", "Samples before their `annotations` are joined.", SAMPLES),
    ("links", "links/<source>/", "Samples before their images are downloaded.", SAMPLES),
    (
        "samples",
        "samples/<source>/",
        "One row per sample of a source. The last three columns only exist with overrides.",
        [*SAMPLES, *AMENDMENTS],
    ),
    ("downloads", "samples/<source>/", "One row per image with a URL.", DOWNLOADS),
    (
        "contents",
        "samples/<source>/, scores/<source>/",
        "One row for each sample and each file, text or footage that it contains.",
        CONTENTS,
    ),
    (
        "texts",
        "samples/, captions/",
        "One row for each text of a sample, in any dataset. `forget --where` searches them all.",
        TEXTS,
    ),
    (
        "duplicates_<kind>",
        "duplicates/<dataset>/<kind>/",
        "Groups of one kind, such as `exact` or `near_text`. One row per compared sample.",
        DUPLICATES,
    ),
    ("decisions", "decisions/<dataset>/", "One row per sample.", DECISIONS),
    (
        "outcomes",
        "outcomes/<dataset>/",
        "One row per sample, with its final status. Unlike `results`, it needs no joins.",
        OUTCOMES,
    ),
    (
        "frames",
        "frames/<dataset>-<level>/",
        "One row per kept clip.",
        FRAMES,
    ),
    ("candidates", "frames/<dataset>-<level>/", "One row per candidate frame.", CANDIDATES),
    ("captions", "captions/<dataset>/", "One row per kept sample.", CAPTIONS),
    (
        "caption_decisions",
        "caption_decisions/<dataset>/",
        "Results of the rules for captions. One row per captioned sample.",
        DECISIONS,
    ),
    (
        "component_decisions",
        "component_decisions/<component>/",
        "The samples that a recipe's packs or a mixture's component select and resample.",
        DECISIONS,
    ),
    (
        "dropped",
        "dropped/<dataset>/",
        "What the samples with overrides have shown, and the copies of the dropped ones.",
        DROPPED,
    ),
    (
        "held_out",
        "held_out/<dataset>/",
        "The samples that `hold_out` keeps from training. The rows of `held_out/mixture-<name>` "
        "have their name in `mixture`, and no `dataset`.",
        HELD_OUT,
    ),
    ("labels", "labels/<dataset>/", "One row per label of `nextscale explore`.", LABELS),
    ("evaluations", "evaluations/<model>/", "One row per result of `evaluate`.", EVALUATIONS),
    ("trainings", "trainings/<experiment>/", "One row per training run of `compare`.", TRAININGS),
    ("comparisons", "comparisons/<experiment>/", "One row per verdict of `compare`.", COMPARISONS),
    ("documents", "documents/<dataset>/", "One row per document.", DOCUMENTS),
    (
        "features",
        "features/<dataset>-<level>/",
        "One row per document, if `tokenize.noise_variants` is above 1.",
        FEATURES,
    ),
    (
        "tokens",
        "tokens/<dataset>-<level>/",
        "One row per document.",
        TOKENS,
    ),
    (
        "token_noise_variants",
        "tokens/<dataset>-<level>-r<noise_variant>/",
        "The documents of `tokens` with other noise, if `tokenize.noise_variants` is above 1.",
        [NOISE_VARIANT, *TOKENS],
    ),
    (
        "packs",
        "packs/<name>/…/index.parquet",
        "One row per pack. Above 65,536 packs, the rows are in `index/`, with a file per shard.",
        PACK_INDEX,
    ),
    (
        "pack_plan",
        "packs/<name>/…/plan/",
        "One row per packed or rejected copy of a document or of a part of one.",
        PLAN,
    ),
    *((name, "traces/", text, training.COLUMNS[name]) for name, text in TRAINING_VIEWS.items()),
)


UNLISTED_COLUMNS = {
    ("captions", TRANSITIONS.name): unit_and_meaning(TRANSITIONS)[1],
    (
        "component_decisions",
        "component",
    ): "`<dataset>-<level>` for a recipe's packs, or `<mixture>-<component>`",
    ("evaluations", "model"): "the name of the evaluated model",
    ("held_out", "mixture"): "the mixture, or null for the split of a dataset",
}
"""Columns that come from the name of a table, or that only some tables of a view have."""


def document(*, links_shared_columns: bool = True) -> str:
    """Return the text of docs/reference/tables.md.

    Args:
        links_shared_columns: Whether a table links to the columns that it shares with another.
            Otherwise, each table describes all its columns.
    """
    links = {name: f"[{name}](#{re.sub('[<>]', '', name)})" for name, *_ in TABLES}
    rows = {
        links[name]: [_row(field) for field in view_fields(name, schema)]
        for name, _, _, schema in TABLES
    }
    # `samples` comes first, so that it describes the columns of the tables that precede it.
    split = split_rows({links["samples"]: rows[links["samples"]]} | rows)
    tables = []
    for name, path, meaning, _ in TABLES:
        link = links[name]
        columns = split[link] if links_shared_columns else SectionRows(rows[link], {})
        blocks = [f"## {name}", f"`{path}` {meaning}"]
        if columns.shared:
            blocks.append(columns.describe_shared("columns"))
        if columns.own:
            lines = [f"| {' | '.join(row)} |" for row in columns.own]
            blocks.append("\n".join([COLUMNS_HEADER, *lines]))
        tables.append("\n\n".join(blocks) + "\n")
    text = TEXT.replace("<!-- tables -->\n", "\n".join(tables))
    return text.replace("<!-- operators -->\n", "".join(_operator_rows()))


def view_fields(view: str, stored: Iterable[pa.Field]) -> Iterator[pa.Field]:
    """Yield the stored columns with the names and types that they have in a view."""
    kind = "tokens" if view == "token_noise_variants" else view.partition("_<")[0]
    for field in stored:
        name = RENAMED.get(kind, {}).get(field.name, field.name)
        type_ = pa.int64() if field.name in WIDENED.get(kind, ()) else field.type
        unit, meaning = unit_and_meaning(field)
        if name != field.name:
            meaning += f" (stored as `{field.name}`)"
        yield column(name, type_, unit, meaning)


def needs_parameters(operator: type) -> bool:
    """Return whether an operator has a parameter without a default."""
    return any(f.default is MISSING and f.default_factory is MISSING for f in fields(operator))


def _operator_rows() -> Iterator[str]:
    for name in OPERATORS.names():
        class_ = OPERATORS.find(name)
        if needs_parameters(class_):
            summary = (inspect.getdoc(class_) or "").partition("\n\n")[0]
            text = " ".join(summary.replace("``", "`").split())
            yield f"| {name} | depends on its parameters |  |  | {text} |\n"
            continue
        columns = [field for field in class_().writes if not is_transient(field.name)]
        names = {field.name for field in columns}
        tables = [table for table, *_, schema in TABLES if names <= {f.name for f in schema}]
        if tables:
            yield f"| {name} | see `{tables[0]}` |  |  |  |\n"
            continue
        yield from (f"| {name} | {' | '.join(_row(field))} |\n" for field in columns)


def _row(field: pa.Field) -> Row:
    cells = (field.name, _type(field.type), *unit_and_meaning(field))
    return tuple(cell.replace("|", "\\|") for cell in cells)


def _type(type_: pa.DataType) -> str:
    """Return a type as DuckDB shows it, with the names of nested fields."""
    if pa.types.is_list(type_):
        return f"{_type(type_.value_type)}[]"
    if pa.types.is_struct(type_):
        return f"struct({', '.join(type_.field(i).name for i in range(type_.num_fields))})"
    return DUCKDB_TYPES.get(str(type_), str(type_))


def describe_views() -> str:
    """Return the descriptions in `document` as JSON, for the comments of ``catalog.sql``."""
    page = document(links_shared_columns=False)
    sections = dict(re.findall(r"^## ([^\n]+)\n\n(.+?)(?=^## |\Z)", page, re.DOTALL | re.MULTILINE))
    views = {}
    for heading, text in sections.items():
        if heading[0].islower() and heading != "operators":
            # The text of a view begins with its paths, and its name may end with a placeholder.
            summary = re.sub(r"^`[^`]+` ", "", text.partition("\n")[0])
            without_links = re.sub(r"\[([^]]+)\]\([^)]+\)", r"\1", summary)
            name = re.split(r",|_<", heading)[0]
            views[name] = {"text": without_links, "columns": _describe_columns(text)}
    for (view, name), meaning in UNLISTED_COLUMNS.items():
        views[view]["columns"][name] = meaning
    descriptions = {"views": views, "shared_columns": _describe_columns(sections["Shared columns"])}
    return json.dumps(descriptions, indent=1, ensure_ascii=False) + "\n"


def _describe_columns(section: str) -> dict[str, str]:
    """Return the meaning and the unit of each column in the Markdown tables of a section."""
    texts = {}
    for table in re.findall(r"^\| column .+\n(?:\|.+\n)+", section, re.MULTILINE):
        header, _, *rows = (re.split(r" ?(?<!\\)\| ?", line)[1:-1] for line in table.splitlines())
        for row in rows:
            cells = dict(zip(header, row, strict=True))
            unit = f" [{cells['unit']}]" if cells.get("unit") else ""
            meaning = cells["meaning"].replace("\\|", "|")
            texts |= dict.fromkeys(cells["column"].split(", "), meaning + unit)
    return texts
