"""The dataset card of an export: its features, sources, captions, rules, models and licences."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import duckdb
import pyarrow as pa
import yaml

from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import load_record
from nextscale.operators.operator import encoder_of, name_of
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.export.examples import ALL_FIELDS, Inputs, Settings
from nextscale.pipelines.export.formats import IMAGE, SPLIT_FOLDERS, file_columns
from nextscale.pipelines.export.shards import LISTS
from nextscale.pipelines.export.summaries import Counts
from nextscale.pipelines.phases.summary.funnel import NOT_SAMPLES, funnel
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.look_up import LICENCE_KEYS

MAX_ROWS = 50  # of the tables of licences and domains
_FILES = {"webdataset": "**/*.tar", "parquet": "**/*.parquet", "imagefolder": "**"}
_EXAMPLES = {  # the task on Hugging Face, and the plural
    "image": ("text-to-image", "images"),
    "edit": ("image-to-image", "edits"),
    "clip": ("text-to-video", "clips"),
    "messages": ("image-text-to-text", "documents with messages"),
}
_SPELLINGS = (str.lower, str.upper, str.title)
# The rows of a source that is an export have their fields in `metadata`.
_FIELDS = (
    "coalesce(try_cast(try_cast(metadata AS JSON) ->> '$.metadata' AS JSON), "
    "try_cast(metadata AS JSON))"
)
_GIVEN = "given by the source"
_DTYPES = {"halffloat": "float16", "float": "float32", "double": "float64"}
_HOST = r"(?i)^https?://(?:[^/?#@]*@)?(?:www\.)?([^/?#:]+)"

Rows = list[tuple[Any, ...]]


def write_card(recipe: Recipe, export: Storage, inputs: Inputs, counts: Counts) -> None:
    """Write README.md, whose header gives Hugging Face's `datasets` the files and their types."""
    settings = inputs.settings
    train, validation = (sum(counts.get(split, {}).values()) for split in SPLIT_FOLDERS)
    rules = [
        (rule.name, f"`{rule.keep}`" if rule.keep else f"the best {rule.top:.0%} by `{rule.by}`")
        for rule in (*recipe.decide.rules, *recipe.caption_rules)
    ]
    operators = [operator for group in recipe.scores for operator in group.operators]
    models = [(name_of(op), _model(encoder_of(op) or op)) for op in operators]
    steps = [s for s in funnel(recipe.storage, recipe.dataset) if not s[0].startswith(NOT_SAMPLES)]
    steps += [("exported for training, with repeats", train), ("for validation", validation)]
    with catalog.connect(recipe.storage, views=False) as con:
        _create_exported(con, recipe, export)
        licences, texts, domains = _licences(con), _texts(con, recipe), _domains(con)
    sections = [
        f"---\n{yaml.safe_dump(_header(settings, inputs.schema, counts), sort_keys=False)}---",
        f"# {recipe.dataset}",
        f"{train:,} {_EXAMPLES[settings.example][1]} for training, including repeats, and "
        f"{validation:,} for validation, selected with nextscale. {_describe(recipe, settings)}",
        _table("Sources", ("source", "licence", "samples"), licences),
        _table("Main domains", ("domain", "samples"), domains),
        _table("Texts", ("origin", "samples"), texts),
        _table("Selection", ("step", "samples"), steps),
        _table("Rules", ("rule", "keeps"), rules),
        _table("Scores and models", ("operator", "downloaded model"), models),
    ]
    export.write("README.md", ("\n\n".join(filter(None, sections)) + "\n").encode())


def _header(settings: Settings, schema: pa.Schema, counts: Counts) -> dict[str, Any]:
    header: dict[str, Any] = {"task_categories": [_EXAMPLES[settings.example][0]]}
    if settings.format not in _FILES:
        return header
    columns = [*file_columns(settings.example), *schema]
    if settings.format == "webdataset":
        texts = [pa.field(name, pa.string()) for name in ("txt", "__key__", "__url__")]
        columns = [pa.field("jpg", IMAGE), pa.field("json", pa.struct(schema)), *texts]
    splits = [
        {"split": split, "path": _paths(settings.format, split, by_stem)}
        for split, by_stem in counts.items()
        if any(by_stem.values())
    ]
    return header | {
        "configs": [{"config_name": "default", "data_files": splits}],
        # Otherwise, `datasets` infers the types from the first rows.
        "dataset_info": {"features": [{"name": c.name} | _feature(c.type) for c in columns]},
    }


def _paths(format_: str, split: str, counts: Mapping[str, int]) -> str | list[str]:
    """Return a pattern for the files of a split, or list them if `datasets` must skip a tar."""
    if all(counts.values()):
        return f"{SPLIT_FOLDERS[split]}/{_FILES[format_]}"
    return [f"{stem}.tar" for stem, count in counts.items() if count]


def _feature(type_: pa.DataType) -> dict[str, Any]:
    """Return a type in the notation of dataset cards."""
    if type_ == IMAGE:
        return {"dtype": "image"}
    if pa.types.is_struct(type_):
        return {"struct": [{"name": field.name} | _feature(field.type) for field in type_]}
    if pa.types.is_list(type_):
        item = _feature(type_.value_type)
        return {"list": item.get("dtype") or item.get("struct") or item}
    return {"dtype": _DTYPES.get(str(type_), str(type_))}


def _describe(recipe: Recipe, settings: Settings) -> str:
    """Return what was done to the files and the metadata."""
    size = f"have the size of level {recipe.level}" if settings.images == "level" else ""
    fields = ", ".join(f"`{field}`" for field in settings.fields) or "none"
    boxes = getattr(getattr(recipe, "documents", None), "blur_boxes", "")
    return " ".join(
        [
            f"The files {size or 'have their full size'}, without EXIF data or other tags.",
            "`key` is the name of a sample in its source.",
            f"Fields of the metadata: {'all' if settings.fields == ALL_FIELDS else fields}.",
            f"The boxes in `{boxes}` are blurred." if boxes else "No faces are blurred.",
        ]
    )


def _model(operator: object) -> str:
    name, revision = getattr(operator, "model", ""), getattr(operator, "revision", "")
    return f"{name} ({revision})" if name and revision else name or ""


def _create_exported(con: duckdb.DuckDBPyConnection, recipe: Recipe, export: Storage) -> None:
    """Create the view ``exported``: each exported sample once, with its ``urls``."""
    storage, selects = recipe.storage, []
    for source in recipe.sources:
        rows = scan(storage, load_existing(storage, Tables.SAMPLES.of(source.name)))
        has_downloads = "downloads" in con.sql(f"FROM {rows}").columns
        urls = "[d.url FOR d IN downloads IF d.status = 'ok']" if has_downloads else "[]"
        selects.append(
            f"SELECT sample_id, source, {_FIELDS} AS fields, {urls}::VARCHAR[] AS urls FROM {rows}"
        )
    con.execute("CREATE TEMP TABLE ids (sample_id VARCHAR)")
    for name in export.names(LISTS):  # the database can only read the workspace
        con.from_arrow(export.read_table(f"{LISTS}/{name}", ["sample_id"])).insert_into("ids")
    samples = " UNION ALL ".join(selects)
    con.execute(f"CREATE TEMP VIEW exported AS FROM ({samples}) SEMI JOIN ids USING (sample_id)")


def _licences(con: duckdb.DuckDBPyConnection) -> Rows:
    keys = [spell(key) for key in (*LICENCE_KEYS, "licensename") for spell in _SPELLINGS]
    values = ", ".join(f"fields ->> '$.{key}'" for key in keys)
    return con.execute(
        f"SELECT source, left(coalesce({values}, 'not stated'), 200), count(*) AS n "
        f"FROM exported GROUP BY ALL ORDER BY n DESC, 1, 2 LIMIT {MAX_ROWS}"
    ).fetchall()


def _domains(con: duckdb.DuckDBPyConnection) -> Rows:
    """Count the samples that were downloaded from each domain, or whose metadata name it."""
    stated = "[fields ->> '$.url', fields ->> '$.URL', fields ->> '$.general_metadata.url']"
    return con.execute(f"""
        SELECT lower(regexp_extract(url, '{_HOST}', 1)) AS host, count(DISTINCT sample_id) AS n
        FROM (SELECT sample_id, unnest(list_concat(urls, {stated})) AS url FROM exported)
        WHERE host <> '' GROUP BY host ORDER BY n DESC, host LIMIT {MAX_ROWS}
    """).fetchall()


def _texts(con: duckdb.DuckDBPyConnection, recipe: Recipe) -> Rows:
    """Count the samples by the origins of their texts."""
    documents = getattr(recipe, "documents", None)
    captions = load_record(recipe.storage, Tables.CAPTIONS.of(recipe.dataset))
    if captions is None:
        column = getattr(documents, "instruction", "")
        origin = f"written by the operator of the score `{column}`" if column else _GIVEN
        return con.execute("SELECT ?, count(*) FROM exported", [origin]).fetchall()
    # A model only writes the transitions of a clip, and never its caption.
    has_given = "text IS NOT NULL" if recipe.modality.example == "clip" else "engine = 'given'"
    [(model, *counts)] = con.execute(f"""
        SELECT max(model),
            count_if(list_has(is_given, true) OR {has_given}),
            count_if(list_has(is_given, false) OR engine NOT IN ('given', 'none')),
            count_if(coalesce(engine, 'none') = 'none')
        FROM (
            SELECT *, [v.style IS NOT DISTINCT FROM 'given' FOR v IN variants IF len(v.checks) = 0]
                AS is_given
            FROM exported LEFT JOIN {scan(recipe.storage, captions)} USING (sample_id)
        )
    """).fetchall()
    origins = (_GIVEN, f"written by {model or 'a model'}", "no caption")
    rows: Rows = [(origin, count) for origin, count in zip(origins, counts, strict=True) if count]
    if documents is not None and getattr(documents, "has_other_text", False):
        rows.append((f"all texts are filled into the templates {[*documents.text]}", ""))
    return rows


def _table(title: str, names: tuple[str, ...], rows: Iterable[Sequence[object]]) -> str:
    """Return a section with a table, or "" without rows."""

    def line(values: Sequence[object]) -> str:
        texts = (f"{value:,}" if isinstance(value, int) else str(value) for value in values)
        return "| " + " | ".join(" ".join(t.replace("|", "\\|").split()) for t in texts) + " |"

    lines = [*map(line, rows)]
    heading = [f"## {title}\n", line(names), "|---" * len(names) + "|"]
    return "\n".join([*heading, *lines]) if lines else ""
