"""Records of tables and runs, and the digests that decide what a run must compute.

A table consists of parts, whose files are never changed. The fingerprint of a part identifies how
it was computed: the specification of its phase, and the versions of the parts that it was computed
from. Its version identifies its content. A part whose fingerprint still matches is up to date, and
a part that was computed again with the same content leaves later tables up to date.

A new version of a table becomes visible when its record ``<table>/_table.json`` is written, which
is the last step. Records of earlier versions are in ``<table>/_versions``. If recipes with other
settings update the same table, ``<table>/_settings`` has the last record of each.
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
from functools import cache, cached_property
from importlib import metadata
from pathlib import Path
from typing import Any

from nextscale.infra.loaded_code import source_of
from nextscale.infra.plugins import is_built_in
from nextscale.infra.recipe_paths import as_written
from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.accounting import current_account
from nextscale.infra.tables.leases import user_name
from nextscale.infra.tables.names import PINS
from nextscale.infra.tables.record_format import FORMAT, check_record_format

LIBRARIES = (
    "numpy pyarrow ray duckdb pillow opencv-python-headless torch torchvision open-clip-torch "
    "transformers faiss-cpu rapidocr onnxruntime tiktoken py3langid"
).split()


@dataclass(frozen=True)
class Part:
    """A file of a table."""

    file: str  # relative to the table
    num_rows: int
    num_failed: int = 0
    origin: str = ""  # part of the source that its rows come from, such as ``photos/00003``
    fingerprint: str = ""  # digest of the specification and the versions of the input's parts
    version: str = ""  # digest of the content


@dataclass(frozen=True)
class TableRecord:
    """The record of a complete table. Files that are not listed are not part of the table."""

    table: str
    fingerprint: str  # of all parts
    row_spec: str  # digest of the operators and the parameters
    key: str
    parts: tuple[Part, ...]
    metadata: dict[str, Any] = field(default_factory=dict)
    inputs: dict[str, str] = field(default_factory=dict)  # `settings` of all earlier tables
    format: int = FORMAT

    @property
    def num_rows(self) -> int:
        return sum(part.num_rows for part in self.parts)

    @property
    def num_failed(self) -> int:
        return sum(part.num_failed for part in self.parts)

    @cached_property
    def version(self) -> str:
        """Digest of the content of all parts."""
        return digest(*(part.version or part.file for part in self.parts))

    @cached_property
    def settings(self) -> str:
        """Digest of the parameters of this table and of all tables that it depends on."""
        return digest(self.row_spec, *map("=".join, sorted(self.inputs.items())))

    def has_other_settings(self, earlier: "TableRecord") -> bool:
        """Return whether this table was computed from other settings of an earlier table."""
        return self.inputs.get(earlier.table, earlier.settings) != earlier.settings

    def path(self, part: int) -> str:
        return f"{self.table}/{self.parts[part].file}"


def load_record(storage: Storage, table: str, settings: str = "") -> TableRecord | None:
    """Return the record of a table, or None if it is not complete.

    If recipes with several settings use the table, ``settings`` selects one of them. Without it,
    and if the table was never computed with them, this is the record that was written last.
    """
    record = _read_record(storage, f"{table}/_table.json")
    if record is None or settings in ("", record.settings):
        return record
    return _read_record(storage, _settings_path(table, settings)) or record


def load_versions(storage: Storage, table: str) -> dict[str, TableRecord]:
    """Return all records of a table by their path, with those that were replaced or pinned."""
    folders = (f"{table}/_settings", f"{table}/_versions", f"{table}/{PINS}")
    paths = [f"{folder}/{name}" for folder in folders for name in storage.names(folder)]
    records = {path: _read_record(storage, path) for path in (f"{table}/_table.json", *paths)}
    return {path: record for path, record in records.items() if record is not None}


def _settings_path(table: str, settings: str) -> str:
    return f"{table}/_settings/{settings[:12]}.json"


def lineage(inputs: Iterable[TableRecord]) -> dict[str, str]:
    """Return the `settings` of these tables and of all tables that they depend on."""
    return {name: s for r in inputs for name, s in (r.inputs | {r.table: r.settings}).items()}


def record_at(
    storage: Storage, table: str, unix_s: float, settings: str = ""
) -> TableRecord | None:
    """Return the record that a table had at a time, or None if it did not exist or was removed.

    For ``settings``, see `load_record`.
    """
    names = storage.names(f"{table}/_versions")  # the times at which the versions were replaced
    num_replaced = sum(int(name.removesuffix(".json")) / 1000 <= unix_s for name in names)
    paths = [*(f"{table}/_versions/{name}" for name in names), f"{table}/_table.json"]
    records = (_read_record(storage, path) for path in reversed(paths[: num_replaced + 1]))
    is_used = (r for r in records if r is None or settings in ("", r.settings))
    record = next(is_used, None) or load_record(storage, table, settings)
    if record is None or num_replaced:
        return record
    # Earlier versions may have been removed, and the first that remains may be newer.
    written = storage.fs.modified(storage.path(f"{table}/_table.json"))
    if not names and written.timestamp() <= unix_s:
        return record
    row_spec = record.row_spec if settings else ""
    runs = [(end_s, run) for end_s, run in runs_of(storage, table) if row_spec in run["row_spec"]]
    last = next((run["fingerprint"] for end_s, run in runs if end_s <= unix_s), None)
    return record if last == record.fingerprint or not runs else None


def _read_record(storage: Storage, path: str) -> TableRecord | None:
    try:
        raw = storage.read_json(path)
    except FileNotFoundError:
        return None
    check_record_format(storage, raw)  # Treating it as missing would replace the table.
    parts = tuple(_from_json(Part, part) for part in raw["parts"])
    return _from_json(TableRecord, raw | {"parts": parts})


def _from_json(class_: type[Any], values: Mapping[str, Any]) -> Any:
    """Return a dataclass without the fields that other versions of nextscale have added."""
    return class_(**{f.name: values[f.name] for f in fields(class_) if f.name in values})


def save_record(storage: Storage, record: TableRecord) -> None:
    """Make a version of a table visible. Files of earlier versions stay (see `versions`)."""
    current = load_record(storage, record.table)
    if current == record:
        return
    if current is not None:
        _keep_version(storage, current)
        if current.settings != record.settings:
            storage.write_json(_settings_path(record.table, current.settings), asdict(current))
    storage.write_json(f"{record.table}/_table.json", asdict(record))


def hide_table(storage: Storage, table: str) -> None:
    """Remove a table from the views. Its files stay as long as those of a replaced version."""
    if current := load_record(storage, table):
        _keep_version(storage, current)
        storage.remove(f"{table}/_table.json")


def _keep_version(storage: Storage, record: TableRecord) -> None:
    name = f"{int(time.time() * 1000):013d}.json"  # when this version was replaced
    storage.write_json(f"{record.table}/_versions/{name}", asdict(record))


def runs_of(storage: Storage, table: str) -> Iterator[tuple[float, dict[str, Any]]]:
    """Yield the end (Unix time) and the JSON record of each run of a table, latest first."""
    ending = f"-{table.replace('/', '-')}.json"
    for name in reversed(storage.names("runs")):
        if name.endswith(ending):
            run: dict[str, Any] = storage.read_json(f"runs/{name}")
            if run["table"] == table:
                yield run["started_unix_s"] + run["duration_s"], run


def run_of(storage: Storage, record: TableRecord) -> dict[str, Any] | None:
    """Return the JSON record of the run that computed a table, or None if it was removed."""
    runs = (run for _, run in runs_of(storage, record.table))
    return next((run for run in runs if run["fingerprint"] == record.fingerprint), None)


def fingerprint(row_spec: str, inputs: Iterable[TableRecord]) -> str:
    """Return the fingerprint of a table that depends on all rows of its inputs."""
    return digest(row_spec, *(record.version for record in inputs))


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

    An operator with weights has an ``identity``, the hash of the weights that it would load. Its
    ``not_in_output`` names the parameters that do not affect values, such as paths and timeouts. If
    a custom class does not define a ``version``, its module's source is included.
    """
    if is_dataclass(value) and not isinstance(value, type):
        left_out = getattr(value, "not_in_output", ())
        described = {}
        for f in fields(value):
            if f.name not in left_out:
                item = describe(getattr(value, f.name), with_defaults)
                if with_defaults or not _is_default(item, f):
                    described[f.name] = item
        for extra in ("version", "identity"):
            if hasattr(value, extra):
                described[extra] = getattr(value, extra)
        class_ = type(value)
        described["class"] = class_.__name__
        if not is_built_in(class_):
            described["class"] = f"{class_.__module__}:{class_.__qualname__}"
            if "version" not in described:
                described["source"] = digest(source_of(class_))
        return described
    if isinstance(value, Mapping):
        return {str(key): describe(item, with_defaults) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [describe(item, with_defaults) for item in value]
    if isinstance(value, float) and value.is_integer() and not with_defaults:
        return int(value)  # a program may pass 4 where YAML gives 4.0
    if value is None or isinstance(value, str | int | float | bool):
        return as_written(value)
    raise TypeError(f"cannot describe {type(value).__name__} in a fingerprint")


def _is_default(described: Any, field: Field[Any]) -> bool:
    """Return whether the description of a field contains nothing but its default."""
    # Not `is MISSING`, because Ray's pickling of a script's classes copies this constant.
    default = field.default_factory() if callable(field.default_factory) else field.default
    if is_dataclass(default):  # its version and its weights still count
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

    Returns the record with its ``inputs``. ``work`` contains further values for the record of the
    run, such as the time of each stage.
    """
    record = replace(record, inputs=lineage(inputs))
    name = f"{int(started_unix_s * 1000):013d}-{record.table.replace('/', '-')}.json"
    account, work = current_account(), work or {}
    run = {
        "user": user_name(),
        "host": socket.gethostname(),
        "recipe": account.recipe,
        "dataset": account.dataset,
        "table": record.table,
        "fingerprint": record.fingerprint,
        "row_spec": record.row_spec,
        "config": describe(spec),
        "inputs": [r.table for r in inputs],
        "rows_in": inputs[0].num_rows if inputs else None,
        "rows_out": record.num_rows,
        "rows_failed": record.num_failed,
        "started_unix_s": started_unix_s,
        "duration_s": time.time() - started_unix_s,
        "git_commit": _git_commit(),
        "python": platform.python_version(),
        "device_class": f"{platform.machine()} {'cuda' if work.get('gpu_s') else 'cpu'}",
        "num_cpus": os.cpu_count(),
        "versions": _versions(),
        **work,
    }
    # The run comes first, because readers of a visible table need it, also after a kill.
    storage.write_json(f"runs/{name}", run)
    save_record(storage, record)
    return record


@cache
def _versions() -> dict[str, str]:
    versions = {}
    for name in LIBRARIES:
        with suppress(metadata.PackageNotFoundError):
            versions[name] = metadata.version(name)
    return versions


@cache
def _git_commit() -> str | None:
    command = ["git", "-C", str(Path(__file__).parents[2]), "rev-parse", "HEAD"]
    try:
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return None
