"""The dataset card of an export: its features, sources, captions, rules, models and licences."""

from collections.abc import Mapping, Sequence
from typing import Any

import duckdb
import pyarrow as pa
import yaml

from nextscale.infra.cards import CARD, join_sections, markdown_table, public_name
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.exports import LISTS
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import load_record
from nextscale.operators.image.image_document import ImageText
from nextscale.operators.operator import Operator, name_of
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.summary.card_facts import METADATA_FIELDS, describe_rule, licence_sql
from nextscale.pipelines.summary.funnel import NOT_SAMPLES
from nextscale.tools.export.examples import ALL_FIELDS, Inputs, Settings
from nextscale.tools.export.formats import IMAGE, SPLIT_FOLDERS, file_columns
from nextscale.tools.export.summaries import Counts, count_split

MAX_ROWS = 50  # The card lists at most this many licences and domains.
_FILES = {"webdataset": "**/*.tar", "parquet": "**/*.parquet", "imagefolder": "**"}
_EXAMPLES = {  # The Hugging Face task and the plural noun for each kind of example.
    "image": ("text-to-image", "images"),
    "edit": ("image-to-image", "edits"),
    "clip": ("text-to-video", "clips"),
    "messages": ("image-text-to-text", "documents with messages"),
}
_GIVEN = "given by the source"
_DTYPES = {"halffloat": "float16", "float": "float32", "double": "float64"}
_HOST = r"(?i)^https?://(?:[^/?#@]*@)?(?:www\.)?([^/?#:]+)"

Rows = list[tuple[Any, ...]]


def write_card(
    recipe: Recipe,
    export: Storage,
    inputs: Inputs,
    counts: Counts,
    funnel: Sequence[tuple[str, int]],
    mixture: str = "",
) -> None:
    """Write the dataset card README.md, whose header lets Hugging Face `datasets` load the export.

    Args:
        recipe: The exported dataset.
        export: The export's folder, in which all shards are already written.
        inputs: The export's settings and the schema of its rows.
        counts: The numbers of exported rows, from `count_rows`.
        funnel: The dataset's steps with their counts.
        mixture: The name of the mixture, if only the samples of its packs are exported.
    """
    settings = inputs.settings
    num_train = count_split(counts, "train")
    num_validation = count_split(counts, "validation")
    _, plural = _EXAMPLES[settings.example]

    rules = [
        (rule.name, describe_rule(rule)) for rule in (*recipe.decide.rules, *recipe.caption_rules)
    ]
    models = [
        (name_of(operator), _model(operator.encoder or operator))
        for operator in recipe.listed_operators
    ]

    steps = [(step, count) for step, count in funnel if not step.startswith(NOT_SAMPLES)]
    steps.append(("exported for training, with repeats", num_train))
    steps.append(("for validation", num_validation))

    with databases.borrow(recipe.storage) as con:
        _create_exported(con, recipe, export)
        licences = _count_licences(con)
        texts = _count_text_authors(con, recipe)
        domains = _count_domains(con)

    purpose = f" for the packs of the mixture `{mixture}`" if mixture else ""
    sections = [
        f"---\n{yaml.safe_dump(_header(settings, inputs.schema, counts), sort_keys=False)}---",
        f"# {recipe.dataset}",
        f"{num_train:,} {plural} for training, including repeats, and {num_validation:,} for "
        f"validation, selected with nextscale{purpose}. {_describe(recipe, inputs)}",
        markdown_table("Sources", ("source", "licence", "samples"), licences),
        markdown_table("Main domains", ("domain", "samples"), domains),
        markdown_table("Texts", ("origin", "samples"), texts),
        markdown_table("Selection", ("step", "samples"), steps),
        markdown_table("Rules", ("rule", "keeps"), rules),
        markdown_table("Scores and models", ("operator", "downloaded model"), models),
    ]
    export.write(CARD, f"{join_sections(sections)}\n".encode())


def _header(settings: Settings, schema: pa.Schema, counts: Counts) -> dict[str, Any]:
    """Return the dataset card's YAML header: the task, the files of each split and the columns."""
    task, _ = _EXAMPLES[settings.example]
    header: dict[str, Any] = {"task_categories": [task]}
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
    features = [{"name": column.name} | _feature(column.type) for column in columns]
    return header | {
        "configs": [{"config_name": "default", "data_files": splits}],
        # Without explicit features, `datasets` would infer the types from the first rows.
        "dataset_info": {"features": features},
    }


def _paths(format_: str, split: str, counts: Mapping[str, int]) -> str | list[str]:
    """Return the data files of a split for the dataset card, normally as a glob.

    ``counts`` has the number of rows in each file, by its path without extension. If a tar is
    empty, the others are listed by name, so that Hugging Face `datasets` skips it.
    """
    if all(counts.values()):
        return f"{SPLIT_FOLDERS[split]}/{_FILES[format_]}"
    return [f"{stem}.tar" for stem, count in counts.items() if count]


def _feature(type_: pa.DataType) -> dict[str, Any]:
    """Convert an Arrow type to the feature notation of Hugging Face dataset cards."""
    if type_ == IMAGE:
        return {"dtype": "image"}
    if pa.types.is_struct(type_):
        return {"struct": [{"name": field.name} | _feature(field.type) for field in type_]}
    if pa.types.is_list(type_):
        item = _feature(type_.value_type)
        return {"list": item.get("dtype") or item.get("struct") or item}
    return {"dtype": _DTYPES.get(str(type_), str(type_))}


def _describe(recipe: Recipe, inputs: Inputs) -> str:
    """Return the dataset card's sentences about image size, metadata and blurring."""
    settings = inputs.settings
    size = (
        f"the size of resolution {recipe.level}"
        if settings.images == "level"
        else "their full size"
    )
    if settings.fields == ALL_FIELDS:
        fields = "all"
    else:
        fields = ", ".join(f"`{field}`" for field in settings.fields) or "none"
    changes = _describe_changes(inputs.phase.operators[0])
    return " ".join(
        [
            f"The files have {size}, without EXIF data or other tags.",
            "`key` is the name of a sample in its source.",
            f"Fields of the metadata: {fields}.",
            *(changes or ["No faces are blurred."]),
        ]
    )


def _describe_changes(document: Operator) -> list[str]:
    """Return sentences on how the operator of the documents changes images, besides their size."""
    if not isinstance(document, ImageText):
        return []
    blurring = [f"The boxes in `{document.blur_boxes}` are blurred."] if document.blur_boxes else []
    uses = (transform.use for transform in document.transforms)
    return [*blurring, *(f"The function `{use}` has changed the images." for use in uses)]


def _model(operator: object) -> str:
    """Return the name and revision of an operator's or encoder's model, or "" if it has none."""
    name = getattr(operator, "model", "")
    revision = getattr(operator, "revision", "")
    if not name:
        return ""
    name = public_name(str(name))
    return f"{name} ({revision})" if revision else name


def _create_exported(con: duckdb.DuckDBPyConnection, recipe: Recipe, export: Storage) -> None:
    """Create the SQL view ``exported``, with the source, metadata and URLs of exported samples."""
    storage = recipe.storage
    selects = []
    for source in recipe.sources:
        rows = scan(storage, load_existing(storage, Tables.SAMPLES.of(source.name)))
        has_downloads = "downloads" in con.sql(f"FROM {rows}").columns
        urls = "[d.url FOR d IN downloads IF d.status = 'ok']" if has_downloads else "[]"
        selects.append(
            f"SELECT sample_id, source, {METADATA_FIELDS} AS fields, {urls}::VARCHAR[] AS urls "
            f"FROM {rows}"
        )

    # The connection may only read the workspace, so the export's ids are copied into it.
    con.execute("CREATE TEMP TABLE ids (sample_id VARCHAR)")
    for name in export.names(LISTS):
        con.from_arrow(export.read_table(f"{LISTS}/{name}", ["sample_id"])).insert_into("ids")

    samples = " UNION ALL ".join(selects)
    con.execute(f"CREATE TEMP VIEW exported AS FROM ({samples}) SEMI JOIN ids USING (sample_id)")


def _count_licences(con: duckdb.DuckDBPyConnection) -> Rows:
    """Count the exported samples by source and by the licence that their metadata states."""
    return con.execute(
        f"SELECT source, {licence_sql('fields')}, count(*) AS n "
        f"FROM exported GROUP BY ALL ORDER BY n DESC, 1, 2 LIMIT {MAX_ROWS}"
    ).fetchall()


def _count_domains(con: duckdb.DuckDBPyConnection) -> Rows:
    """Count the samples that were downloaded from each domain, or whose metadata name it."""
    stated = "[fields ->> '$.url', fields ->> '$.URL', fields ->> '$.general_metadata.url']"
    return con.execute(f"""
        SELECT lower(regexp_extract(url, '{_HOST}', 1)) AS host, count(DISTINCT sample_id) AS n
        FROM (SELECT sample_id, unnest(list_concat(urls, {stated})) AS url FROM exported)
        WHERE host <> '' GROUP BY host ORDER BY n DESC, host LIMIT {MAX_ROWS}
    """).fetchall()


def _count_text_authors(con: duckdb.DuckDBPyConnection, recipe: Recipe) -> Rows:
    """Count the exported samples whose text comes from the source, from a model, or is missing."""
    documents = getattr(recipe, "documents", None)
    captions = load_record(recipe.storage, Tables.CAPTIONS.of(recipe.dataset))
    if captions is None:
        column = getattr(documents, "instruction", "")
        author = f"written by the operator of the score `{column}`" if column else _GIVEN
        return con.execute("SELECT ?, count(*) FROM exported", [author]).fetchall()

    # "Given" captions come from the source. A clip's caption is always given, because a model only
    # describes the changes between its frames.
    is_clip = recipe.modality.example == "clip"
    has_given = "text IS NOT NULL AND engine <> 'override'" if is_clip else "engine = 'given'"
    # `variants` lists a sample's captions, and `is_given` has a flag for each one without failed
    # `checks`. A sample may therefore count as both given and generated.
    [(model, *counts)] = con.execute(f"""
        SELECT max(model),
            count_if(list_has(is_given, true) OR {has_given}),
            count_if(list_has(is_given, false) OR engine NOT IN ('given', 'override', 'none')),
            count_if(engine = 'override'),
            count_if(coalesce(engine, 'none') = 'none')
        FROM (
            SELECT *, [v.style IS NOT DISTINCT FROM 'given' FOR v IN variants IF len(v.checks) = 0]
                AS is_given
            FROM exported LEFT JOIN {scan(recipe.storage, captions)} USING (sample_id)
        )
    """).fetchall()

    authors = (_GIVEN, f"written by {model or 'a model'}", "corrected by a person", "no caption")
    rows: Rows = [(author, count) for author, count in zip(authors, counts, strict=True) if count]
    if documents is not None and getattr(documents, "has_other_text", False):
        rows.append((f"all texts are filled into the templates {[*documents.text]}", ""))
    return rows
