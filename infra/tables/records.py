"""Records of tables and runs, and the digests that decide what a run must compute.

A table consists of parts, whose files are never changed. The fingerprint of a part identifies how
it was computed: the specification of its phase, and the versions of the parts that it was computed
from. Its version identifies its content. A part whose fingerprint still matches is up to date, and
a part that was recomputed with the same content leaves later tables up to date.

    hash         belongs to   covers
    identity     an operator  what its fields do not show, such as the content of its weights
    row_spec     a table      its operators, with `version`, `identity` and non-default parameters
    settings     a table      its `row_spec` and the settings of all earlier tables, but no data
    fingerprint  a part       the `row_spec`, the `RowFilter`, and the versions of its input parts
    version      a part       its rows, and not the bytes of its file

Device, batch size, pool and the versions of libraries are not hashed, so neither tuning nor an
upgrade repeats work. A new parameter with a default changes no hash, but a changed default needs a
new `version` of the operator. Renaming an operator class or field recomputes the tables of all
users, so mention it in the changelog.

A new version of a table becomes visible when its record ``<table>/_table.json`` is written, which
is the last step. Records of earlier versions are in ``<table>/_versions``. If recipes with other
settings update the same table, ``<table>/_settings`` has the last record of each.
An example is the documents of one dataset at several levels.
"""

import json
import os
import platform
import socket
import subprocess
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import Field, asdict, dataclass, field, fields, is_dataclass, replace
from datetime import datetime
from functools import cache, cached_property
from importlib import metadata
from pathlib import Path
from typing import Any

from nextscale.infra.errors import ConfigError
from nextscale.infra.imported_code import hash_code
from nextscale.infra.plugins import is_built_in
from nextscale.infra.recipe_paths import as_written
from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.accounting import Prices, current_account
from nextscale.infra.tables.leases import user_name
from nextscale.infra.tables.migrations.formats import FORMAT, convert_record
from nextscale.infra.tables.names import PINS, parse_table, tag_pin
from nextscale.infra.tables.undo import REFUSED, write_record, write_run

LIBRARIES = (
    "numpy pyarrow ray duckdb pillow opencv-python-headless torch torchvision open-clip-torch "
    "transformers faiss-cpu rapidocr onnxruntime tiktoken py3langid nextscale"
).split()

LACKS_ROWS = "lacks_rows"
"""This key in a record's metadata says that a takedown has removed rows that must be added again.

The table is then outdated, even if its inputs return to the versions that it was computed from.
"""


@dataclass(frozen=True)
class RowFilter:
    """The rows that a recipe asks a table for. The default asks for all rows of its input.

    Each filter has its own version of the table, with exactly these rows, so a reader never depends
    on what others have asked for. The versions share their results (see `engine.job`).
    """

    gate: str = ""  # An SQL condition that the rows meet, with the version of its evaluation.
    tasks: str = ""  # The settings that decide the task of each document, and thus its id.
    only_needed: bool = False  # Whether it lacks the documents that no mixture has needed.
    # The dataset for which it amends the rows of another version of its table, which is its input.
    amended_for: str = ""

    @property
    def identity(self) -> str:
        """A text for fingerprints, which is empty for the default."""
        only_needed = "|only_needed" if self.only_needed else ""
        return self.gate + self.tasks + only_needed + self.amended_for


ALL_ROWS = RowFilter()


@dataclass(frozen=True)
class Part:
    """A file of a table."""

    file: str  # The path, relative to the table's folder.
    num_rows: int
    num_failed: int = 0
    origin: str = ""  # The source part from which the rows derive, such as ``photos/00003``.
    fingerprint: str = ""  # A hash of the specification and the versions of the input parts.
    version: str = ""  # A hash of the content.
    num_unread: int = 0  # The failed rows whose files could not be read.


@dataclass(frozen=True)
class TableRecord:
    """The record of a complete table. Files that are not listed are not part of the table."""

    table: str
    fingerprint: str  # A hash of how all parts were computed.
    row_spec: str  # A hash of the operators and their parameters.
    key: str  # The column with the unique id of each row.
    parts: tuple[Part, ...]
    metadata: dict[str, Any] = field(default_factory=dict)
    inputs: dict[str, str] = field(default_factory=dict)  # The `settings` of all earlier tables.
    format: int = FORMAT
    row_filter: RowFilter = ALL_ROWS

    @property
    def num_rows(self) -> int:
        return sum(part.num_rows for part in self.parts)

    @property
    def num_failed(self) -> int:
        return sum(part.num_failed for part in self.parts)

    def require_all_documents(self) -> None:
        """Raise ConfigError if the table only has the documents that mixtures have needed."""
        if self.row_filter.only_needed:
            raise ConfigError(f"{self.table} only has what mixtures need: run `nextscale curate`")

    @cached_property
    def version(self) -> str:
        """Digest of the content of all parts."""
        return digest(*(part.version or part.file for part in self.parts))

    @cached_property
    def settings(self) -> str:
        """Digest of the parameters of this table and of all tables that it depends on."""
        input_settings = [f"{table}={settings}" for table, settings in sorted(self.inputs.items())]
        return digest(self.row_spec, *input_settings, *filter(None, [self.row_filter.identity]))

    def has_other_settings(self, earlier: "TableRecord") -> bool:
        """Return whether this table was computed from a differently configured version of an input.

        ``earlier`` is a record of the input table. The result is False if it is not an input at
        all.
        """
        used_settings = self.inputs.get(earlier.table, earlier.settings)
        return used_settings != earlier.settings

    def path(self, part: int) -> str:
        """Return the path of the part with this number, relative to the workspace."""
        return f"{self.table}/{self.parts[part].file}"

    def paths(self) -> list[str]:
        """Return the paths of all parts, relative to the workspace."""
        return [self.path(number) for number in range(len(self.parts))]


def load_record(storage: Storage, table: str, settings: str = "") -> TableRecord | None:
    """Return the record of a table, or None if it is not complete.

    Recipes with different parameters may share a table. ``settings`` then selects the version with
    this `TableRecord.settings` hash. If it is empty, the latest record is returned. So it is for an
    unknown one, unless that record amends another version, which is then returned instead.

    With `Storage.as_of`, it is the record of a tag or of an earlier time. Raises ConfigError if the
    table existed at that time, but its version has been removed.
    """
    if isinstance(storage.as_of, str):
        further = settings and _read_record(storage, f"{table}/{tag_pin(storage.as_of, settings)}")
        return further or _read_record(storage, f"{table}/{tag_pin(storage.as_of)}")
    if storage.as_of is not None:
        today = Storage(storage.root).with_client(storage.fs)
        return _load_earlier(today, table, storage.as_of, settings)

    record = _read_record(storage, f"{table}/_table.json")
    if record is None or settings in ("", record.settings):
        return record
    wanted = _read_record(storage, _settings_path(table, settings))
    if wanted is None and record.row_filter.amended_for:
        return _read_record(storage, _settings_path(table, record.inputs[table]))
    return wanted or record


def _load_earlier(storage: Storage, table: str, at_s: float, settings: str) -> TableRecord | None:
    record = record_at(storage, table, at_s, settings)
    if record is None and any(end_s <= at_s for end_s, _ in runs_of(storage, table)):
        raise ConfigError(
            f"the version of {table} at {datetime.fromtimestamp(at_s):%Y-%m-%d %H:%M} was removed: "
            "use a later time or a tag, and raise `keep_versions_days` to keep versions for longer"
        )
    return record


def load_versions(storage: Storage, table: str) -> dict[str, TableRecord]:
    """Return every record of a table by its path, including replaced and pinned versions."""
    paths = [f"{table}/_table.json"]
    for folder in (f"{table}/_settings", f"{table}/_versions", f"{table}/{PINS}"):
        paths += [f"{folder}/{name}" for name in storage.names(folder)]
    records = {path: _read_record(storage, path) for path in paths}
    return {path: record for path, record in records.items() if record is not None}


def load_replaced(storage: Storage, table: str) -> Iterator[TableRecord]:
    """Yield the retained versions of a table that were replaced, latest first."""
    for name in reversed(storage.names(f"{table}/_versions")):
        if record := _read_record(storage, f"{table}/_versions/{name}"):
            yield record


def load_variants(storage: Storage, table: str) -> list[TableRecord]:
    """Return the records of a table with other settings, and those of refused runs."""
    folder = f"{table}/_settings"
    variants = (_read_record(storage, f"{folder}/{name}") for name in storage.names(folder))
    return [record for record in variants if record is not None]


def _settings_path(table: str, settings: str) -> str:
    return f"{table}/_settings/{settings[:12]}.json"


def lineage(inputs: Iterable[TableRecord]) -> dict[str, str]:
    """Map the input tables, and all tables that they depend on, to their `settings` hashes."""
    settings_by_table: dict[str, str] = {}
    for record in inputs:
        settings_by_table.update(record.inputs)
        settings_by_table[record.table] = record.settings
    return settings_by_table


def group_by_source(records: Iterable[TableRecord]) -> dict[str, list[TableRecord]]:
    """Group tables such as ``scores/<source>/<group>`` by the source's name, in their order."""
    records_by_source: dict[str, list[TableRecord]] = {}
    for record in records:
        source = parse_table(record.table).name
        records_by_source.setdefault(source, []).append(record)
    return records_by_source


def record_at(
    storage: Storage, table: str, unix_s: float, settings: str = ""
) -> TableRecord | None:
    """Return the record that a table had at a time, or None if it did not exist or was removed.

    Args:
        storage: The workspace.
        table: The table's name.
        unix_s: The time, in seconds since the Unix epoch.
        settings: Selects among the recipes that share the table, as in `load_record`.
    """
    # Old records are named after the time at which they were replaced. `paths` is therefore in
    # chronological order, and paths[num_replaced] was current at the requested time.
    names = storage.names(f"{table}/_versions")
    num_replaced = sum(replaced_unix_s(name) <= unix_s for name in names)
    paths = [f"{table}/_versions/{name}" for name in names]
    paths.append(f"{table}/_table.json")

    # Start at the version that was current at that time, and go back until the settings match.
    record = None
    for path in reversed(paths[: num_replaced + 1]):
        candidate = _read_record(storage, path)
        if candidate is None or settings in ("", candidate.settings):
            record = candidate
            break
    if record is None:
        record = load_record(storage, table, settings)
    if record is None or num_replaced:
        return record

    # No stored version was replaced before that time, so this record may not have existed yet. It
    # did exist if it is the only version and its file is old enough.
    written = storage.fs.modified(storage.path(f"{table}/_table.json"))
    if not names and written.timestamp() <= unix_s:
        return record

    # Otherwise, the last run before that time must have produced the record. With `settings`, only
    # runs with the same parameters (`row_spec`) count. Without, "" is a substring of any hash.
    row_spec = record.row_spec if settings else ""
    runs = [(end_s, run) for end_s, run in runs_of(storage, table) if row_spec in run["row_spec"]]
    if not runs:
        return record
    fingerprint_then = next((run["fingerprint"] for end_s, run in runs if end_s <= unix_s), None)
    return record if fingerprint_then == record.fingerprint else None


def _name_replaced_now() -> str:
    """Return a file name from which `replaced_unix_s` reads the current time."""
    return f"{int(time.time() * 1000):013d}.json"


def replaced_unix_s(file_name: str) -> float:
    """Return when a table's version was replaced, given its file name in ``_versions``."""
    unix_ms = int(file_name.removesuffix(".json"))
    return unix_ms / 1000


def _read_record(storage: Storage, path: str) -> TableRecord | None:
    """Read a table's record, or return None if it is missing. Another format raises ConfigError."""
    try:
        raw = storage.read_json(path)
    except FileNotFoundError:
        return None
    # An unknown format must raise. After a None, the caller would overwrite the table.
    raw = convert_record(storage, raw)
    parts = tuple(_from_json(Part, part) for part in raw["parts"])
    row_filter = _from_json(RowFilter, raw["row_filter"])
    return _from_json(TableRecord, raw | {"parts": parts, "row_filter": row_filter})


def _from_json(class_: type[Any], values: Mapping[str, Any]) -> Any:
    """Build a dataclass from JSON values, ignoring fields that a newer nextscale has added."""
    known_names = [class_field.name for class_field in fields(class_)]
    return class_(**{name: values[name] for name in known_names if name in values})


def save_record(storage: Storage, record: TableRecord) -> None:
    """Make ``record`` the table's current version, and archive the record that it replaces.

    The files of earlier versions stay (see `versions`).
    """
    current = load_record(storage, record.table)
    if current == record:
        return
    storage.require_current()
    if current is not None:
        _keep_version(storage, current)
        if current.settings != record.settings:
            # A recipe with the old settings can still find its version here (see `load_record`).
            write_record(storage, _settings_path(record.table, current.settings), asdict(current))
    write_record(storage, f"{record.table}/_table.json", asdict(record))


def hide_table(storage: Storage, table: str) -> None:
    """Hide a table from readers and SQL views. Its files expire like any replaced version."""
    current = load_record(storage, table)
    if current is not None:
        _keep_version(storage, current)
        write_record(storage, f"{table}/_table.json", None)


def _keep_version(storage: Storage, record: TableRecord) -> None:
    """Archive a record that is being replaced, under the current Unix time in milliseconds."""
    write_record(storage, f"{record.table}/_versions/{_name_replaced_now()}", asdict(record))


def runs_of(
    storage: Storage, table: str, *, with_refused: bool = False
) -> Iterator[tuple[float, dict[str, Any]]]:
    """Yield the end (Unix time) and the JSON record of each run of a table, latest first."""
    suffixes = (".json", f".{REFUSED}.json") if with_refused else (".json",)
    endings = tuple(f"-{table.replace('/', '-')}{suffix}" for suffix in suffixes)
    for name in reversed(storage.names("runs")):
        if name.endswith(endings):
            run: dict[str, Any] = storage.read_json(f"runs/{name}")
            if run["table"] == table:
                yield run["started_unix_s"] + run["duration_s"], run


def run_of(storage: Storage, record: TableRecord) -> dict[str, Any] | None:
    """Return the JSON record of the run that computed a table, or None if it was removed."""
    runs = (run for _, run in runs_of(storage, record.table))
    return next((run for run in runs if run["fingerprint"] == record.fingerprint), None)


def runs_with_settings(storage: Storage, record: TableRecord) -> Iterator[dict[str, Any]]:
    """Yield the JSON records of all runs with a table's `row_spec`, latest first."""
    runs = runs_of(storage, record.table, with_refused=True)  # Later runs reuse their rows.
    return (run for _, run in runs if run["row_spec"] == record.row_spec)


def load_operators(storage: Storage, record: TableRecord) -> list[dict[str, Any]]:
    """Return the operators of a table as `describe` has stored them, even after a takedown."""
    run = next(runs_with_settings(storage, record), None)
    return list(run["config"].get("operators", ())) if run else []


def fingerprint(row_spec: str, inputs: Iterable[TableRecord]) -> str:
    """Return the fingerprint of a table that depends on all rows of its inputs."""
    return digest(row_spec, *(record.version for record in inputs))


def part_fingerprint(
    row_spec: str, row_filter: RowFilter, origin: str, versions: Iterable[str]
) -> str:
    """Return the fingerprint of a part that is computed from parts with these ``versions``."""
    return digest(row_spec, row_filter.identity, origin, *versions)


def is_computed_from(record: TableRecord, parts: Iterable[Part]) -> bool:
    """Return whether a table with a single input, such as tokens, has these parts as that input."""
    expected = [
        part_fingerprint(record.row_spec, record.row_filter, part.origin, [part.version])
        for part in parts
    ]
    return expected == [part.fingerprint for part in record.parts]


def row_spec(spec: Mapping[str, Any]) -> str:
    """Return a digest of the operators and the parameters of a table."""
    return digest(canonical(spec))


def canonical(value: Any) -> str:
    """Return JSON that is equal for equal specifications.

    Parameters with their default are left out, so that a new option does not change any
    fingerprint. If the default of an existing option changes, increase the class's ``version``.
    """
    return json.dumps(describe(value, with_defaults=False), sort_keys=True)


def describe(value: Any, with_defaults: bool = True) -> Any:
    """Return a specification as JSON values. Operators become class, version and parameters.

    Args:
        value: A dataclass such as an operator, a mapping, a list or a plain value.
        with_defaults: Whether to include the parameters that have their default value.

    Raises:
        TypeError: The value contains an object of any other type.
    """
    if is_dataclass(value) and not isinstance(value, type):
        return _describe_dataclass(value, with_defaults=with_defaults)
    if isinstance(value, Mapping):
        return {str(key): describe(item, with_defaults) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [describe(item, with_defaults) for item in value]
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, float) and value.is_integer() and not with_defaults:
        return int(value)  # A program may pass 4 where YAML gives 4.0, and the hashes must agree.
    if value is None or isinstance(value, str | int | float | bool):
        return as_written(value)
    raise TypeError(f"cannot describe {type(value).__name__} in a fingerprint")


def _describe_dataclass(value: Any, *, with_defaults: bool) -> dict[str, Any]:
    """Return the class, version and parameters of an operator or another dataclass as JSON values.

    An operator with weights has an ``identity``, the hash of the weights that it would load. Its
    ``not_in_output`` names the parameters that do not affect values, such as paths and timeouts. If
    a custom class does not define a ``version``, `hash_code` is included.
    """
    ignored_names = getattr(value, "not_in_output", ())
    described = {}
    for parameter in fields(value):
        if parameter.name in ignored_names:
            continue
        item = describe(getattr(value, parameter.name), with_defaults)
        if with_defaults or not _is_default(item, parameter):
            described[parameter.name] = item

    for attribute in ("version", "identity"):
        item = getattr(value, attribute, None)
        if item is not None:
            described[attribute] = item

    class_ = type(value)
    if is_built_in(class_):
        described["class"] = class_.__name__
    else:
        described["class"] = f"{class_.__module__}:{class_.__qualname__}"
        if "version" not in described:
            described["source"] = hash_code(class_)
    return described


def _is_default(described: Any, field: Field[Any]) -> bool:
    """Return whether a field's value, as `describe` returns it, equals the field's default."""
    # Test `callable` instead of `is not MISSING`: when Ray pickles a script's classes, it copies
    # `dataclasses.MISSING`, so the identity test fails.
    default = field.default_factory() if callable(field.default_factory) else field.default
    if is_dataclass(default):
        # A default operator with a version or weights must stay in the fingerprint.
        return bool(described == {"class": type(default).__name__})
    return bool(described == json.loads(json.dumps(default, default=repr)))


def finish(
    storage: Storage,
    record: TableRecord,
    spec: Mapping[str, Any],
    inputs: Sequence[TableRecord],
    started_unix_s: float,
    work: Mapping[str, Any] | None = None,
) -> TableRecord:
    """Make a finished table visible, and write a JSON record of the run to ``runs/``.

    Args:
        storage: The workspace.
        record: The new version of the table, whose parts are all written.
        spec: The operators and parameters that computed the table.
        inputs: The tables that it was computed from. The first gives the number of input rows.
        started_unix_s: When the computation started, in seconds since the Unix epoch.
        work: Further values to log for the run, such as the time of each stage.

    Returns:
        The saved record, whose ``inputs`` are now filled in.
    """
    record = replace(record, inputs=lineage(inputs))
    name = f"{int(started_unix_s * 1000):013d}-{record.table.replace('/', '-')}.json"
    account = current_account()
    work = work or {}
    run = {
        "user": user_name(),
        "host": socket.gethostname(),
        "recipe": account.recipe,
        "dataset": account.dataset,
        "has_prices": account.prices != Prices(),
        "table": record.table,
        "fingerprint": record.fingerprint,
        "row_spec": record.row_spec,
        "config": describe(spec),
        "inputs": [input_record.table for input_record in inputs],
        "rows_in": inputs[0].num_rows if inputs else None,
        "rows_out": record.num_rows,
        "rows_failed": record.num_failed,
        "started_unix_s": started_unix_s,
        "duration_s": time.time() - started_unix_s,
        "git_commit": _git_commit(),
        "python": platform.python_version(),
        "device_class": f"{platform.machine()} {'cuda' if work.get('gpu_s') else 'cpu'}",
        "num_cpus": os.cpu_count(),
        "versions": list_versions(),
        **work,
    }

    # Readers of a visible table need its run, so write that first in case the process is killed.
    write_run(storage, f"runs/{name}", run)
    save_record(storage, record)
    return record


@cache
def list_versions() -> dict[str, str]:
    """Return the installed version of each of the `LIBRARIES`, for the log of a run."""
    versions = {}
    for name in LIBRARIES:
        with suppress(metadata.PackageNotFoundError):
            versions[name] = metadata.version(name)
    return versions


@cache
def _git_commit() -> str | None:
    """Return the commit of nextscale's own checkout, or None if git cannot report one."""
    command = ["git", "-C", str(Path(__file__).parents[2]), "rev-parse", "HEAD"]
    try:
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
    except OSError, subprocess.CalledProcessError:
        return None
