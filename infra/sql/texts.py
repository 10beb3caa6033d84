"""The view `texts`: all captions and instructions of each sample, and where they come from.

Takedowns search the same queries, so a text that is added here can also be forgotten.
"""

from collections.abc import Iterable

from nextscale.infra.schema import CORRECTED, OVERRIDE, SOURCE_TEXTS
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.answer_files import ANSWERS
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord
from nextscale.infra.tables.stored_files import Files

_IS_COPY = f"engine IN ('given', '{OVERRIDE}') OR style = 'given'"
# For each kind of table, this is SQL for the main text of a row, and for its origin.
_MAIN_TEXTS: dict[str, tuple[str, str]] = {
    Tables.UNJOINED: ("caption", "'given'"),
    Tables.SAMPLES: (f"if({SOURCE_TEXTS} IS NULL, caption, NULL)", "'given'"),
    Tables.CAPTIONS: ("text", f"if({_IS_COPY}, NULL, 'generated')"),
    ANSWERS: ("if(kind = 'text', text, NULL)", "'generated'"),
}
# For each column with a list of further texts, this is SQL for an item's origin and metadata.
_LISTS = {
    SOURCE_TEXTS: "item.origin, item.metadata",
    "variants": "if(item.style = 'given', NULL, 'generated'), NULL",
    "transitions": "'generated', NULL",
}
KINDS = (Tables.SAMPLES, Tables.CAPTIONS)
"""The kinds of tables that the view reads."""


def texts_sql(storage: Storage, records: Iterable[TableRecord]) -> str:
    """Return the query of the view, given the records of the tables of all `KINDS`."""
    selects = []
    for record in records:
        selects.append(select_texts(storage, Files(record.paths(), _list_columns(record))))
    rows = "\nUNION ALL\n".join(selects)
    return f"SELECT DISTINCT sample_id, text, origin FROM ({rows}) WHERE origin IS NOT NULL"


def _list_columns(record: TableRecord) -> tuple[str, ...]:
    """Return a table's further columns with texts, without a request for one of its files."""
    if Tables.CAPTIONS.includes(record.table):
        has_clips = any(map(Tables.FRAMES.includes, record.inputs))
        return ("transitions",) if has_clips else ("variants",)
    return (SOURCE_TEXTS, CORRECTED) if record.row_filter.amended_for else (SOURCE_TEXTS,)


def select_texts(storage: Storage, files: Files) -> str:
    """Return a query for the texts in files of one table, or of stored answers.

    Its columns are those of `schema.TEXTS`, and the ``metadata`` of a text that has its own row.
    The ``origin`` is null where the table of captions only repeats a text of an earlier table.
    """
    rows = scan_files(storage, files.paths)
    text, origin = _MAIN_TEXTS[parse_table(files.paths[0]).kind]
    if CORRECTED in files.columns:
        given = f"if({CORRECTED} IS NULL, caption, replaced_caption)"
        rows = f"(SELECT * REPLACE ({given} AS caption) FROM {rows})"
    selects = [
        f"SELECT sample_id, {text} AS text, {origin} AS origin, NULL AS metadata FROM {rows}"
    ]
    if CORRECTED in files.columns:
        selects.append(f"SELECT sample_id, {CORRECTED}, 'corrected', NULL FROM {rows}")
    for name in filter(_LISTS.__contains__, files.columns):
        items = f"SELECT sample_id, unnest({name}) AS item FROM {rows}"
        selects.append(f"SELECT sample_id, item.text, {_LISTS[name]} FROM ({items})")
    return f"FROM ({' UNION ALL '.join(selects)}) WHERE text <> ''"


def metadata_of_text(text: str) -> str:
    """Return SQL for a sample's ``metadata`` with the fields of the row of ``text``."""
    patched = f"json_merge_patch(coalesce(metadata, '{{}}'), {text}.metadata)::VARCHAR"
    return f"if({text}.metadata IS NULL, metadata, {patched})"
