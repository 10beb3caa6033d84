"""Index edits whose images are separate files with a common name, as most trainers read them.

The ``columns`` of the source are patterns such as ``control/*``, ``*_before`` or ``*/input``. The
star is the common name, and the extension is left out, because it may differ. Several inputs are
in several folders, or have a number after the name, as in ``control/cat_0.png``. A further
star selects subsets, as in ``*/input/*``.
"""

import itertools
import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from functools import cache

import pyarrow as pa

from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.edits.layout import edit_columns
from nextscale.pipelines.sources.formats.file_types import IMAGES, split_name
from nextscale.pipelines.sources.formats.folder import find_sidecars, group_sidecars, read_sidecars
from nextscale.pipelines.sources.formats.metadata import combine, read_sidecar
from nextscale.pipelines.sources.formats.tar_records import ImageLocation
from nextscale.pipelines.sources.keys import sample_row
from nextscale.pipelines.sources.records import File, Row, SourceEntry, failure
from nextscale.pipelines.sources.source import Source

NUMBERED = re.compile(r"(?P<name>.+)[_-](?P<number>\d{1,4})")


def name_in(pattern: str, uri: str) -> str | None:
    """Return what the stars of a pattern match in a file's path, joined by stars, or None."""
    stem, _ = split_name(uri)
    match = _compile(pattern).fullmatch(stem) if "*" in pattern else None
    return "*".join(match.groups()) if match else None


@cache
def _compile(pattern: str) -> re.Pattern[str]:
    return re.compile("(.+)".join(map(re.escape, pattern.split("*"))))


def _fill(pattern: str, name: str) -> str:
    """Return the path without extension that a pattern has for a result of `name_in`."""
    for part in name.split("*"):
        pattern = pattern.replace("*", part, 1)
    return pattern


def list_entries(source: Source, files: list[File]) -> list[SourceEntry]:
    """Return an entry for each output, whose sidecars are its inputs in order, mask and texts.

    Raises ValueError if a pattern is invalid or matches no image.
    """
    columns = edit_columns(source)
    images = _group_images(source, files)
    texts = group_sidecars(source, files)
    *input_patterns, output_pattern = columns.images
    outputs = images[output_pattern]
    inputs_by_pattern = [_attach_numbered(images[pattern], outputs) for pattern in input_patterns]

    entries = []
    for name, files_of_name in outputs.items():
        groups = [inputs.get(name, []) for inputs in inputs_by_pattern]
        # Only the last inputs may be missing, because an instruction refers to them by number.
        has_gap = any(later and not earlier for earlier, later in itertools.pairwise(groups))
        others = [] if has_gap else list(itertools.chain(*groups))
        others += images.get(columns.mask, {}).get(name, [])[:1]

        for output in files_of_name:
            sidecars = list(texts.get(_fill(source.caption_files, name), ()))
            # The text beside an input may describe that image, so the output's text comes first.
            for image in (output, *others):
                sidecars += find_sidecars(texts, image.uri)
            # The first two fields of a version only cover the media.
            media_version = digest(*(str(image) for image in (output, *others)))
            version = f"{output.size_bytes}|{media_version}|{digest(str(sidecars))}"
            uris = tuple(file.uri for file in others + sidecars)
            entries.append(SourceEntry(output.uri, uris, output.size_bytes, version))
    return entries


def _group_images(source: Source, files: list[File]) -> dict[str, dict[str, list[File]]]:
    """Return the images by pattern and name. Raises ValueError if a pattern has none."""
    columns = edit_columns(source)
    # The longest pattern takes a file, so that `*` leaves out what `*_before` matches.
    patterns = sorted(filter(None, (*columns.images, columns.mask)), key=len, reverse=True)
    images: dict[str, dict[str, list[File]]] = {pattern: {} for pattern in patterns}
    for file in files:
        for pattern in patterns if split_name(file.uri)[1] in IMAGES else ():
            name = name_in(pattern, file.uri)
            if name is not None:
                images[pattern].setdefault(name, []).append(file)
                break

    for pattern, files_by_name in images.items():
        if not files_by_name:
            raise ValueError(
                f"no image matches {pattern!r} of `columns`: write paths with a star for the name "
                "and without extension, such as {images: [control/*, target/*]}"
            )
    return images


def _attach_numbered(
    inputs: dict[str, list[File]], outputs: dict[str, list[File]]
) -> dict[str, list[File]]:
    """Return the inputs for each output's name: either NAME, or NAME_0, NAME_1 and so on.

    A name such as dress_2 may also be left over from a deleted edit. Numbered files therefore never
    extend the input NAME, and a single numbered file must have the number 0 or 1.
    """
    numbered: dict[str, dict[int, File]] = defaultdict(dict)
    for name, files in inputs.items():
        match = NUMBERED.fullmatch(name)
        if match and name not in outputs:
            numbered[match["name"]][int(match["number"])] = files[0]

    inputs_by_name = {name: files[:1] for name, files in inputs.items() if name in outputs}
    for name, file_by_number in numbered.items():
        numbers = sorted(file_by_number)
        if name not in inputs_by_name and (len(numbers) > 1 or numbers[0] <= 1):
            inputs_by_name[name] = [file_by_number[number] for number in numbers]
    return inputs_by_name


def index(source: Source, storage: Storage, entries: pa.Table) -> Iterator[Row]:
    """Yield one row of `samples` for each output. It fails without an input or an instruction."""
    columns = edit_columns(source)
    texts = read_sidecars(storage, entries)
    # In a JSON file, the instruction may also have one of the usual names of captions.
    named = replace(source, caption_column=columns.instruction)
    for entry in entries.to_pylist():
        output = entry["uri"]
        uris = entry["sidecars"] or []
        masks = [uri for uri in uris if uri not in texts and name_in(columns.mask, uri)]
        inputs = [uri for uri in uris if uri not in texts and uri not in masks]
        notes = []
        for uri in [uri for uri in uris if uri in texts]:
            note = read_sidecar(named, uri, texts[uri])
            note = note if note.caption else read_sidecar(source, uri, texts[uri])
            notes.append(note._replace(several=()))  # The lines of an instruction stay together.

        row = sample_row(source, output, output, **combine(notes))
        images = [*inputs, output]
        if columns.mask:
            images += masks or [""]
        row["files"] = [ImageLocation(uri, offset=0)._asdict() for uri in images]
        if not inputs and not columns.halves:
            patterns = ", ".join(columns.images[:-1])
            row["error"] = failure("index", "no_pair", f"{output} lacks an input in {patterns}")
        elif columns.instruction and not (row.get("caption") or row.get("error")):
            message = f"{output} has no text file with its instruction: set `caption_files`"
            row["error"] = failure("index", "no_instruction", message)
        yield row
