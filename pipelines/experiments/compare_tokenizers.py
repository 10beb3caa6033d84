"""``nextscale report RECIPE --compare TOKENIZER``: tokenizers side by side.

All of them get the central squares of the same original images, without self-correction.
"""

import math
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError, Pixels, resize_crop
from nextscale.infra.image.pixels import decode as decode_file
from nextscale.infra.networks.devices import choose_device
from nextscale.infra.schema import uniform_sql
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan
from nextscale.infra.tables.names import Tables
from nextscale.infra.user_errors import require_packages
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.models.thresholds import SIGLIP2
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.experiments.evaluate.images import ImageMeasures
from nextscale.pipelines.pages import html
from nextscale.pipelines.pages.templates import TEMPLATES
from nextscale.pipelines.phases.summary.funnel import text_table
from nextscale.pipelines.recipes.recipe import Evaluate, Recipe
from nextscale.pipelines.reports.contact_sheets import image_uri
from nextscale.pipelines.sources.look_up import look_up
from nextscale.pipelines.sources.read import read_media
from nextscale.tokenize_offline.codes import decode, extract
from nextscale.tokenize_offline.correction import Correction
from nextscale.tokenize_offline.protocol import VisualTokenizer, tokenizer_id
from nextscale.tokenize_offline.tokenizers.latent import in_workspace
from nextscale.tokenize_offline.training.evaluation import mse, psnr_db, ssim

_SHORT_SIDE = 1536  # pixels, to which larger originals may be reduced
HEADS = ("tokenizer", "pixels", "codes", "bits", "PSNR dB", "SSIM", "similarity", "images/s")


class Reconstructed(NamedTuple):
    """An image after encoding and decoding, compared with the tokenizer's input."""

    uri: str
    psnr_db: float
    ssim: float
    similarity: float  # cosine of the encoder's features


class TokenizerResult(NamedTuple):
    """All images of one tokenizer."""

    name: str
    side: int  # pixels
    num_codes: int  # of an image
    num_bits: int
    images_per_s: float  # of encoding, one image at a time
    images: list[Reconstructed]

    @property
    def cells(self) -> tuple[str, ...]:
        """The values of `HEADS`."""
        psnr, structure, similarity = np.mean([image[1:] for image in self.images], axis=0)
        counts = (f"{count:,}" for count in (self.side, self.num_codes, self.num_bits))
        quality = f"{psnr:.2f}", f"{structure:.3f}", f"{similarity:.3f}"
        return self.name, *counts, *quality, f"{self.images_per_s:.3g}"


def compare_tokenizers(
    recipe: Recipe,
    others: Sequence[VisualTokenizer],
    ids: Sequence[str],
    num_images: int,
    seed: int,
    output: str,
) -> list[str]:
    """Write the page for the recipe's tokenizer and ``others``, and return lines to print.

    ``ids`` are starts of sample ids; without them, kept images are chosen at random. Raises
    ConfigError before any work if there are no images or a tokenizer is missing.
    """
    recipe.require_modality("--compare", "image")
    assert recipe.level is not None
    level = recipe.tokenize.operator.level if recipe.tokenize else recipe.level
    tokenizers = {}
    for tokenizer in (recipe.tokenizer, *(in_workspace(t, recipe.storage.root) for t in others)):
        require_packages(*getattr(tokenizer, "packages", ()))
        tokenizers[tokenizer_id(tokenizer)] = tokenizer
    originals = _read_originals(recipe, ids, num_images, seed)
    encoder = recipe.evaluate.encoder or recipe.encoder or ImageFeatures(model=SIGLIP2)
    encoder = replace(encoder, batch_rows=2)  # an image and its reconstruction, without padding
    measures = ImageMeasures(replace(recipe, evaluate=Evaluate(operators=(), encoder=encoder)))
    images = list(originals.values())
    results = [
        _measure(name, tokenizer, level, images, measures) for name, tokenizer in tokenizers.items()
    ]
    side = results[0].side
    page = html.render(
        TEMPLATES,
        "compare_tokenizers.html",
        dataset=recipe.dataset,
        encoder=encoder.model,
        heads=HEADS,
        results=results,
        originals={id_: _uri(resize_crop(rgb, side, side)[0]) for id_, rgb in originals.items()},
    )
    return [
        f"means of {len(images)} images; similarity: cosine of {encoder.model}",
        *text_table(HEADS, [result.cells for result in results]),
        "",
        f"page      {html.write_page(output, page)}",
    ]


def _read_originals(recipe: Recipe, ids: Sequence[str], limit: int, seed: int) -> dict[str, Pixels]:
    """Return images by the id of their sample. Raises ConfigError if there are none."""
    storage = recipe.storage
    decisions = load_existing(
        storage, Tables.DECISIONS.of(recipe.dataset), "run `nextscale curate`"
    )
    condition = " OR ".join(["starts_with(sample_id, ?)"] * len(ids)) or "status = 'kept'"
    with catalog.connect(storage) as con:
        chosen = con.execute(
            f"SELECT sample_id FROM {scan(storage, decisions)} WHERE {condition} "
            f"ORDER BY {uniform_sql('sample_id', seed)}, sample_id LIMIT {limit}",
            list(ids),
        ).fetchall()
        samples = look_up(con, recipe.dataset, [id_ for (id_,) in chosen])
    images = {}
    for source in recipe.sources:
        for row in read_media(
            source, samples.filter(pc.field("source") == source.name)
        ).to_pylist():
            with suppress(DecodeError):  # the file has changed or is missing
                images[row["sample_id"]] = decode_file(row["bytes"] or b"", _SHORT_SIDE).rgb
    if not images:
        fix = "check --id" if ids else "check its rules and its sources"
        raise ConfigError(f"dataset {recipe.dataset} has no such images that can be read: {fix}")
    return dict(sorted(images.items()))


def _measure(
    name: str,
    tokenizer: VisualTokenizer,
    level: int,
    originals: Sequence[Pixels],
    measures: ImageMeasures,
) -> TokenizerResult:
    """Encode and decode the images at that level of the tokenizer which is nearest to ``level``."""
    schedules, network = tokenizer.schedules, tokenizer.load(choose_device())
    schedule = schedules.nearest(1, 1, min(schedules.levels, key=lambda own: abs(own - level)))
    size, progress = schedules.image_size(schedule), Progress(name, len(originals), "images")
    images, durations_s = [], []
    for original in originals:
        rgb, start = resize_crop(original, *size)[0], time.perf_counter()
        codes = extract(network, [rgb], [""], schedule, Correction(rate=0.0)).target_codes
        durations_s.append(time.perf_counter() - start)
        [decoded] = decode(network, codes, schedule)
        before, after = measures.features([rgb, decoded])
        quality = psnr_db(mse(rgb, decoded)), ssim(rgb, decoded), float(before @ after)
        images.append(Reconstructed(_uri(decoded), *quality))
        progress.add(1)
    num_bits = round(schedule.num_codes * math.log2(tokenizer.num_codes))
    speed = 1 / float(np.median(durations_s))  # the first image is slower
    return TokenizerResult(name, size[0], schedule.num_codes, num_bits, speed, images)


def _uri(rgb: Pixels) -> str:
    return image_uri(rgb, quality=95)
