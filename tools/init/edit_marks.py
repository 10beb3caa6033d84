"""Notice a mark that all edits of a source share, and write the crop that removes it."""

import re
from contextlib import suppress
from itertools import islice
from pathlib import Path

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError, decode
from nextscale.operators.edits.shared_mark import MAX_MARGIN, Edit, find_mark
from nextscale.operators.image.perceptual_hash import perceptual_hash
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.sources.first_samples import samples_to_check
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.samples import BARE_SAMPLES
from nextscale.pipelines.sources.source import Source
from nextscale.tools.init.yaml_text import has_entry, read_entry, set_value, to_yaml

MAX_EDITS = 24  # This many edits of different scenes are compared.
MAX_READ = 96  # They are chosen from this many of the first edits.
_DECODED_SIDE = 1024
_MIN_HASH_BITS = 12  # The perceptual hashes of different scenes differ in at least this many bits.
_WATERMARK_RULE = "decide.rules.watermark"


def add_mark_crops(recipe: Path) -> dict[str, list[str]]:
    """Add ``documents.crop`` for the marked sources of a new recipe. Return notes by source."""
    crops = {}
    notes = {}
    for source in load_recipe(str(recipe)).sources:
        if "input_bytes" not in source.modality.loaded.names:
            continue
        edits = []
        with suppress(ConfigError):  # The check of the recipe reports it.
            edits = _read_distinct_edits(source)
        depths = find_mark(edits)
        if depths is None:
            continue
        found = f"the outputs of {len(edits)} different edits have the same mark"
        if max(depths.values()) > MAX_MARGIN:
            outcome = "no crop can remove it. Unless it is the intended edit, leave the source out"
            notes[source.name] = [f"warning: {found} far from their edges: {outcome}"]
            continue
        crops[source.name] = depths
        strips = " and ".join(f"{depth:.1%} at the {side}" for side, depth in depths.items())
        notes[source.name] = [f"{found}, so `documents.crop` removes {strips} of all images"]
    if crops:
        recipe.write_text(_write_crops(recipe.read_text(encoding="utf-8"), crops), encoding="utf-8")
    return notes


def _read_distinct_edits(source: Source) -> list[Edit]:
    """Decode the first readable edits of different scenes. Raises ConfigError."""
    samples = list(islice(samples_to_check(source, list_source(source)), MAX_READ))
    source.modality.locate_files(source.storage, source, None, samples)
    edits: list[Edit] = []
    hashes: list[int] = []
    for sample in samples:
        [row] = read_media(source, pa.Table.from_pylist([sample], BARE_SAMPLES)).to_pylist()
        if row["error"] or not row["input_bytes"]:
            continue
        with suppress(DecodeError):
            before = decode(row["input_bytes"][0], _DECODED_SIDE).rgb
            scene = perceptual_hash(before)
            if any((scene ^ other).bit_count() < _MIN_HASH_BITS for other in hashes):
                continue
            after = decode(row["bytes"], _DECODED_SIDE)
            edits.append(Edit(before, after.rgb, min(after.height, after.width)))
            hashes.append(scene)
        if len(edits) == MAX_EDITS:
            break
    return edits


def _write_crops(text: str, crops: dict[str, dict[str, float]]) -> str:
    """Add the margins of some sources to a starter's YAML text."""
    documents = read_entry(text, "documents")
    settings = re.findall(r"(\w+): (\w+)", documents.partition("#")[0])
    lines = ["documents:", *(f"  {name}: {value}" for name, value in settings)]
    lines.append("  crop:                            # These strips have the mark of an editor.")
    lines += [f"    {to_yaml(name)}: {to_yaml(margins)}" for name, margins in crops.items()]
    text = text.replace(documents, "\n".join(lines) + "\n")
    if not has_entry(text, _WATERMARK_RULE):
        return text

    # Scores see the whole image, so this rule would reject the edits for the mark that is cropped.
    [condition] = re.findall(r'keep: "(.*)"', read_entry(text, _WATERMARK_RULE))
    names = ", ".join(f"'{name}'" for name in crops)
    return set_value(text, f"{_WATERMARK_RULE}.keep", f'"{condition} OR source IN ({names})"')
