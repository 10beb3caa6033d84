"""``nextscale report RECIPE --compare TOKENIZER``: tokenizers side by side.

Each tokenizer reconstructs square centre crops of the same original images, without
self-correction.
"""

import math
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pyarrow.compute as pc

from nextscale.infra.draws import Purpose, uniform_sql
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError, Pixels, resize_crop
from nextscale.infra.image.pixels import decode as decode_file
from nextscale.infra.networks.devices import choose_device
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan
from nextscale.infra.tables.names import Tables
from nextscale.infra.user_errors import require_packages
from nextscale.lab.evaluate.images import ImageMeasures
from nextscale.lab.templates import TEMPLATES
from nextscale.lab.tokenizer_training.evaluation import ssim
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.models.thresholds import SIGLIP2
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.recipes.sections import Evaluate
from nextscale.pipelines.sources.look_up import look_up
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.summary.funnel import text_table
from nextscale.tokenize_offline.codes import decode, extract
from nextscale.tokenize_offline.correction import Correction
from nextscale.tokenize_offline.metrics import mse, psnr_db
from nextscale.tokenize_offline.protocol import VisualTokenizer, tokenizer_id
from nextscale.tokenize_offline.tokenizers.latent import in_workspace
from nextscale.tools.pages import html
from nextscale.tools.reports.contact_sheets import image_uri

_SHORT_SIDE = 1536  # Larger originals may be reduced to this many pixels while decoding.
HEADS = ("tokenizer", "pixels", "codes", "bits", "PSNR dB", "SSIM", "similarity", "images/s")


class Reconstructed(NamedTuple):
    """An image after encoding and decoding, compared with the tokenizer's input."""

    uri: str
    psnr_db: float
    ssim: float
    similarity: float  # The cosine similarity of the encoder's features for both images.


class TokenizerResult(NamedTuple):
    """One tokenizer's reconstructions, with its code size and speed."""

    name: str
    side: int  # The side length of the square images, in pixels.
    num_codes: int  # Codes per image.
    num_bits: int  # Bits per image.
    images_per_s: float  # The encoding speed with a batch size of 1.
    images: list[Reconstructed]

    @property
    def cells(self) -> tuple[str, ...]:
        """The tokenizer's row in the summary table, with a cell for each column in `HEADS`."""
        scores = [(image.psnr_db, image.ssim, image.similarity) for image in self.images]
        mean_psnr, mean_ssim, mean_similarity = np.mean(scores, axis=0)
        return (
            self.name,
            f"{self.side:,}",
            f"{self.num_codes:,}",
            f"{self.num_bits:,}",
            f"{mean_psnr:.2f}",
            f"{mean_ssim:.3f}",
            f"{mean_similarity:.3f}",
            f"{self.images_per_s:.3g}",
        )


def compare_tokenizers(
    recipe: Recipe,
    others: Sequence[VisualTokenizer],
    ids: Sequence[str],
    num_images: int,
    seed: int,
    output: str,
) -> list[str]:
    """Write an HTML page that compares tokenizers' reconstructions, and return lines to print.

    Args:
        recipe: The recipe of a curated image dataset. Its tokenizer is shown first.
        others: The tokenizers to compare it with.
        ids: Prefixes of sample ids. If empty, kept images are chosen at random.
        num_images: The maximum number of images.
        seed: The seed of the random choice.
        output: The page's path.

    Raises:
        ConfigError: Before any encoding, if there are no images or a tokenizer is missing.
    """
    recipe.require_modality("--compare", "image")
    assert recipe.level is not None
    level = recipe.tokenize.operator.level if recipe.tokenize else recipe.level

    tokenizers = {}
    others = [in_workspace(tokenizer, recipe.storage.root) for tokenizer in others]
    for tokenizer in (recipe.tokenizer, *others):
        require_packages(*getattr(tokenizer, "packages", ()))
        tokenizers[tokenizer_id(tokenizer)] = tokenizer
    originals = _read_originals(recipe, ids, num_images, seed)

    encoder = recipe.evaluate.encoder or recipe.encoder or ImageFeatures(model=SIGLIP2)
    encoder = replace(encoder, batch_rows=2)  # A batch is one image and its reconstruction.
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
    path = html.write_page(output, page)
    return [
        f"means of {len(images)} images; similarity: cosine of {encoder.model}",
        *text_table(HEADS, [result.cells for result in results]),
        "",
        f"page      {path}",
    ]


def _read_originals(recipe: Recipe, ids: Sequence[str], limit: int, seed: int) -> dict[str, Pixels]:
    """Decode up to ``limit`` source images that match the id prefixes, or else random kept ones.

    Returns the images by sample id. Raises ConfigError if none can be read.
    """
    storage = recipe.storage
    decisions = load_existing(
        storage, Tables.DECISIONS.of(recipe.dataset), "run `nextscale curate`"
    )
    condition = "status = 'kept'"
    if ids:
        condition = " OR ".join("starts_with(sample_id, ?)" for _ in ids)
    with catalog.connect(storage) as con:
        chosen = con.execute(
            f"SELECT sample_id FROM {scan(storage, decisions)} WHERE {condition} "
            f"ORDER BY {uniform_sql(Purpose.TOKENIZER_COMPARISON, 'sample_id', seed)}, sample_id "
            f"LIMIT {limit}",
            list(ids),
        ).fetchall()
        samples = look_up(con, recipe.dataset, [id_ for (id_,) in chosen])

    images = {}
    for source in recipe.sources:
        source_rows = samples.filter(pc.field("source") == source.name)
        for row in read_media(source, source_rows).to_pylist():
            with suppress(DecodeError):  # The file has changed or is missing.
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
    """Measure a tokenizer's reconstruction quality and speed, at its level nearest to ``level``."""
    schedules = tokenizer.schedules
    network = tokenizer.load(choose_device())
    nearest_level = min(schedules.levels, key=lambda candidate: abs(candidate - level))
    schedule = schedules.nearest(1, 1, nearest_level)  # The aspect ratio is 1:1.
    height, width = schedules.image_size(schedule)

    progress = Progress(name, len(originals), "images")
    images = []
    durations_s = []
    for original in originals:
        rgb, _ = resize_crop(original, height, width)
        start = time.perf_counter()
        # A rate of 0 turns off the training noise, so the sample id that seeds it can be empty.
        codes = extract(network, [rgb], [""], schedule, Correction(rate=0.0)).target_codes
        durations_s.append(time.perf_counter() - start)

        [decoded] = decode(network, codes, schedule)
        before, after = measures.features([rgb, decoded])
        image = Reconstructed(
            uri=_uri(decoded),
            psnr_db=psnr_db(mse(rgb, decoded)),
            ssim=ssim(rgb, decoded),
            similarity=float(before @ after),
        )
        images.append(image)
        progress.add(1)

    num_bits = round(schedule.num_codes * math.log2(tokenizer.num_codes))
    images_per_s = 1 / float(np.median(durations_s))  # The median ignores the slow first image.
    return TokenizerResult(name, height, schedule.num_codes, num_bits, images_per_s, images)


def _uri(rgb: Pixels) -> str:
    """Return an image as a data URI of a high-quality JPEG."""
    return image_uri(rgb, quality=95)
