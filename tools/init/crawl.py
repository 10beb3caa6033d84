"""Recognise a crawl of the web, so that ``nextscale init`` can write rules and a level for it."""

import json
import math
import re
from collections import Counter
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from nextscale.operators.image.borders import Bars
from nextscale.operators.image.probe import Probe
from nextscale.operators.web.download_images import is_url
from nextscale.pipelines.sources.first_samples import samples_to_check
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.samples import BARE_SAMPLES
from nextscale.pipelines.sources.source import Source

NUM_SAMPLES = 64  # This many samples are examined and decoded.
LEVELS = (256, 128, 64)  # The first level is the default, and the others suit resized images.
MAX_TOO_SMALL = 0.1  # A level may exclude this fraction of the images that were large enough.
# Fields such as `license_url` and `page_url` do not name the image.
_URL_FIELD = re.compile(r"((image|img|photo|download)_?)?url", re.IGNORECASE)
IMG2DATASET_OPTIONS = "image_size=512, resize_mode=keep_ratio and resize_only_if_bigger=True"


class Crawl(NamedTuple):
    """What the first samples of a source show about their origin."""

    evidence: str = ""  # Why the source is taken for a crawl. It is empty for other sources.
    url_field: str = ""  # The field of the metadata that has the image's URL, if there is one.
    level: int = LEVELS[0]  # The highest level that the stored pixels allow, up to the default.
    is_resized: bool = False  # Whether the images have fewer pixels than their originals.

    def describe_level(self) -> list[str]:
        """Return a note if the images do not reach the default level."""
        if self.level == LEVELS[0]:
            return []
        note = (
            f"many images are below {LEVELS[0]} pixels, so the recipe has resolution {self.level}"
        )
        if self.is_resized:
            note += (
                ". They were stored at a reduced size. For resolutions up to 512, run "
                f"img2dataset with {IMG2DATASET_OPTIONS}"
            )
        return [note]


def examine_crawl(source: Source) -> Crawl:
    """Look for URLs and img2dataset's fields in the first samples. Raises ConfigError."""
    samples = list(islice(samples_to_check(source, list_source(source)), NUM_SAMPLES))
    samples = [sample for sample in samples if not sample.get("error")]
    if any(is_url(sample["uri"]) for sample in samples):  # Their sizes are not known yet.
        return Crawl("the images are URLs")

    metadata = [json.loads(sample.get("metadata") or "{}") for sample in samples]
    url_field = _find_url_field(metadata)
    evidence = ""
    if any("original_width" in fields and "status" in fields for fields in metadata):
        evidence = "img2dataset has written these files"
    elif url_field:
        evidence = f"the column `{url_field}` has URLs"

    # Like a level, the "side" of an image is that of a square with the same area.
    stored_sides, padded_sides = _measure_sides(source, samples).T
    recorded_sides = np.array([_original_side(fields) for fields in metadata])
    # Without a record, the padding shows that an image was reduced to fit into its file.
    original_sides = np.where(np.isnan(recorded_sides), padded_sides, recorded_sides)
    sides = np.minimum(stored_sides, original_sides)  # Enlarging an image adds no detail.

    # Each crawl has thumbnails, which are no reason to store all other images at a lower level.
    was_large = original_sides >= LEVELS[0]
    level = _choose_level(sides[was_large] if was_large.any() else sides)
    return Crawl(evidence, url_field, level, is_resized=bool((original_sides > sides).any()))


def _find_url_field(metadata: list[dict[str, Any]]) -> str:
    """Return the field that has the image's URL in most samples, or ""."""
    counts = Counter(
        name
        for fields in metadata
        for name, value in fields.items()
        if _URL_FIELD.fullmatch(name) and is_url(str(value))
    )
    names = [name for name, count in counts.items() if count > len(metadata) / 2]
    # Next to `image_url`, a plain `url` names the page.
    return max(names, key=len, default="")


def _measure_sides(source: Source, samples: list[dict[str, Any]]) -> np.ndarray:
    """Return each image's side without and with its padding, [n, 2]. Unreadable ones have NaN."""
    probe = Probe(short_side=LEVELS[0], crop_bars=True)
    sides = np.full((len(samples), 2), math.nan)
    for number, sample in enumerate(samples):
        loaded = read_media(source, pa.Table.from_pylist([sample], BARE_SAMPLES))
        [image] = probe(loaded).select(["width", "height", "crop"]).to_pylist()
        if image["width"]:
            area = image["width"] * image["height"]
            bars = Bars.parse(image["crop"])
            padded_area = round(area / (1 - bars.top - bars.bottom) / (1 - bars.left - bars.right))
            sides[number] = math.sqrt(area), math.sqrt(padded_area)
    return sides


def _original_side(fields: dict[str, Any]) -> float:
    """Return the side that img2dataset has recorded before resizing, in pixels, or NaN."""
    width = fields.get("original_width")
    height = fields.get("original_height")
    if isinstance(width, int | float) and isinstance(height, int | float):
        return math.sqrt(abs(width * height))
    return math.nan


def _choose_level(sides: np.ndarray) -> int:
    """Return the highest level that nearly all sides reach. NaN does not count."""
    for level in LEVELS:
        if (sides < level).sum() <= MAX_TOO_SMALL * len(sides):
            return level
    return LEVELS[-1]
