"""Write the files that list the rows of all shards, as each trainer expects them."""

import json
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack

from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.export.examples import Settings
from nextscale.pipelines.export.shards import LISTS

# Height / width, from `dynamic_resolution.py` of github.com/FoundationVision/Infinity
_TALL = (1.25, 1.333, 1.5, 1.75, 2.0, 2.5, 3.0)
INFINITY_RATIOS = (1.0, *_TALL, *(int(1000 / ratio) / 1000 for ratio in _TALL))
# As data/README.md of github.com/hiyouga/LlamaFactory describes OpenAI's format
_SHAREGPT = {
    "formatting": "sharegpt",
    "columns": {"messages": "messages", "images": "images"},
    "tags": {"role_tag": "role", "content_tag": "content"}
    | {f"{role}_tag": role for role in ("user", "assistant", "system")},
}

Counts = Mapping[str, Mapping[str, int]]
"""The number of rows by split and stem."""


def count_rows(export: Storage, settings: Settings, list_names: Sequence[str]) -> Counts:
    """Count the rows in the lists of the shards. Empty tars have the count 0."""
    counts: dict[str, Counter[str]] = defaultdict(Counter)
    for name in list_names:
        if settings.format == "webdataset" and not settings.by_size:
            counts["train"].update({f"data/{name.partition('-')[0]}": 0})
        rows = export.read_table(f"{LISTS}/{name}", ["split", "stem"])
        for row in rows.group_by(["split", "stem"]).aggregate([([], "count_all")]).to_pylist():
            counts[row["split"]][row["stem"]] += row["count_all"]
    return dict(sorted(counts.items()))


def write_summaries(
    export: Storage, settings: Settings, list_names: Sequence[str], counts: Counts
) -> None:
    """Write the files of the format that describe all shards."""
    # Infinity gives each rank a range of lines, which should contain all sources.
    list_names = sorted(list_names, key=lambda name: digest(name.partition("-")[0]))

    def lines(split: str) -> Iterator[bytes]:
        for name in list_names:
            rows = export.read_table(f"{LISTS}/{name}", ["split", "line"]).to_pylist()
            yield from (f"{row['line']}\n".encode() for row in rows if row["split"] == split)

    for split, by_stem in counts.items():
        if settings.format == "webdataset":
            _write_sizes(export, by_stem)
        elif settings.format == "infinity":
            num_lines = Counter(map(_infinity_ratio, lines(split)))
            _write_by_ratio(
                export, "" if split == "train" else f"{split}/", num_lines, lines(split)
            )
        elif settings.format == "folder":
            with export.writing(f"{split}.jsonl") as file:
                has_messages = settings.example == "messages"
                first = _lines_with_types(lines(split)) if has_messages else {}
                file.writelines(first.values())
                file.writelines(line for n, line in enumerate(lines(split)) if n not in first)
    if (settings.format, settings.example) == ("folder", "messages"):
        datasets = {split: {"file_name": f"{split}.jsonl"} | _SHAREGPT for split in counts}
        export.write_json("dataset_info.json", datasets)


def _lines_with_types(lines: Iterator[bytes]) -> dict[int, bytes]:
    """Return the lines in which a field has its first value, by their numbers.

    LLaMA-Factory reads with `datasets`, which takes the types from the first 10 MB. It fails at the
    first image if these contain only conversations without images.
    """
    known, found = set[str](), {}
    for number, line in enumerate(lines):
        fields = {name for name, value in json.loads(line).items() if value not in (None, [])}
        if not fields <= known:
            known |= fields
            found[number] = line
    return found


def _write_sizes(export: Storage, counts: Mapping[str, int]) -> None:
    """Write the number of rows of each tar next to it, where open_clip reads it."""
    folders: dict[str, dict[str, int]] = defaultdict(dict)
    for stem, count in counts.items():
        folder, _, name = stem.rpartition("/")
        folders[folder][f"{name}.tar"] = count
    for folder, sizes in folders.items():
        export.write_json(f"{folder}/sizes.json", sizes)


def _infinity_ratio(line: bytes) -> float:
    ratio = json.loads(line)["h_div_w"]
    return min(INFINITY_RATIOS, key=lambda known: abs(known - ratio))


def _write_by_ratio(
    export: Storage, folder: str, counts: Mapping[float, int], lines: Iterator[bytes]
) -> None:
    """Write ``<ratio>_<rows>.jsonl`` for each ratio that is the nearest one of some images."""
    with ExitStack() as stack:
        files = {
            ratio: stack.enter_context(export.writing(f"{folder}{ratio:.3f}_{count:09d}.jsonl"))
            for ratio, count in counts.items()
        }
        for line in lines:
            files[_infinity_ratio(line)].write(line)
