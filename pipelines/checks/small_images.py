"""Find out before a run that no image reaches the recipe's level, so that none would be packed."""

from collections.abc import Iterator, Sequence
from itertools import islice

import pyarrow as pa

from nextscale.infra.sequence.schedules import Schedules, Size
from nextscale.infra.tables.names import Tables
from nextscale.pipelines.engine.status import Comparison
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.first_samples import samples_to_check
from nextscale.pipelines.sources.listing import Listings
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.records import SourceEntry
from nextscale.pipelines.sources.samples import BARE_SAMPLES
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.summary.subset import spread

NUM_IMAGES = 64  # At most this many images of each source are read, from files all over it.


def describe_small_images(
    recipe: Recipe, listings: Listings, outdated: Sequence[Comparison]
) -> str | None:
    """Return a message with a fix if all sampled images are too small for `documents.level`.

    Only recipes of images are checked, and only until they have documents with these settings. The
    search ends at the first image that is large enough.
    """
    has_new_documents = any(
        Tables.DOCUMENTS.includes(comparison.table.table)
        and (comparison.record is None or comparison.has_new_parameters)
        for comparison in outdated
    )
    is_one_image = recipe.modality.image_names_in == "uri"
    # Downloaded and generated images do not exist yet.
    has_media_phase = any(map(recipe.media_phase, recipe.sources))
    if recipe.level is None or not is_one_image or has_media_phase or not has_new_documents:
        return None

    schedules = recipe.tokenizer.schedules
    sizes = []
    for source in recipe.sources:
        for size in _read_sizes(source, listings[source.name]):
            if _reaches(size, recipe.level, schedules):
                return None
            sizes.append(size)
    if not sizes:
        return None

    height, width = max(sizes, key=min)
    levels = [level for level in schedules.levels if _reaches((height, width), level, schedules)]
    fix = f"set documents.level={max(levels)}" if levels else "use larger images"
    return (
        f"documents.level is {recipe.level}, but all {len(sizes)} sampled images are too small for "
        f"packs (the largest has {width}x{height} pixels): {fix}"
    )


def _reaches(size: Size, level: int, schedules: Schedules) -> bool:
    """Return whether an image of this height and width needs no enlargement for a level."""
    height, width = size
    needed_height, needed_width = schedules.image_size(schedules.nearest(height, width, level))
    return height >= needed_height and width >= needed_width


def _read_sizes(source: Source, entries: list[SourceEntry]) -> Iterator[Size]:
    """Yield the height and width of some images of a source. Only their headers are parsed."""
    from nextscale.infra.image.decoding import read_size  # This loads the image libraries.

    chosen = spread(entries, NUM_IMAGES)
    for entry in chosen:
        for sample in islice(samples_to_check(source, [entry]), NUM_IMAGES // len(chosen)):
            row = pa.Table.from_pylist([sample], BARE_SAMPLES)
            [data] = read_media(source, row)["bytes"].to_pylist()
            size = read_size(data or b"")
            if size is not None:  # The run gives an unreadable image a failed row.
                yield size
