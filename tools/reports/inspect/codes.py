"""``nextscale report RECIPE --codes``: images decoded from their codes after each scale.

Writes an HTML page with images from target codes and from input codes next to the originals, and
prints PSNR, flipped codes and codebook usage. At each scale, the inputs correct the errors of
earlier inputs, so all inputs together should reconstruct an image at least as well as the targets.
"""

import pkgutil
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.networks.devices import choose_device
from nextscale.infra.sequence.schedules import Schedule
from nextscale.infra.tables.names import Tables, noise_variant_table
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.table import load_existing, load_input
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.stages.extract_codes.token_tables import token_phases
from nextscale.tokenize_offline.codes import decode, reduce_by_area
from nextscale.tokenize_offline.metrics import mse, psnr_db
from nextscale.tools.pages import html
from nextscale.tools.pages.templates import TEMPLATES
from nextscale.tools.reports.contact_sheets import find_hidden, image_uri, shrink
from nextscale.tools.reports.inspect.code_summary import summarize
from nextscale.tools.reports.inspect.coded_images import (
    MAX_DOCUMENTS,
    CodedImage,
    Reconstruction,
    decode_scales,
    find_images,
)

LARGE = 640  # Longer side of a complete image, in pixels.
SMALL = 220  # Longer side of the image after each scale, in pixels.
STALE = "note: these tokens are outdated: run `nextscale run --until tokenize`"
LOAD_DECODER = "nextscale.lab.diffusion.decoder:load_for_tokenizer"


class DiffusionDecoder(Protocol):
    """What the page needs from the result of `LOAD_DECODER`."""

    factor: int  # Its images are this many times as wide as those of the tokenizer.

    def draw(self, codes: NDArray[np.integer], schedule: Schedule, caption: str) -> Pixels:
        """Decode the codes [N] of one image to pixels [H, W, 3]."""


class ScaleStep(NamedTuple):
    """An image decoded up to one scale, from its target codes and from its input codes."""

    grid: str
    flipped: float  # Fraction of this scale's input codes that differ from their target code.
    target_db: float
    target_uri: str
    input_db: float
    input_uri: str


class Card(NamedTuple):
    """An image on the page."""

    image: CodedImage
    original_uri: str
    target_uri: str
    input_uri: str
    decoder: tuple[str, float] | None  # The diffusion decoder's image, and its PSNR in dB.
    steps: list[ScaleStep]


def check_options(recipe: Recipe, num_documents: int, output: str | None) -> str:
    """Validate the options ``--images`` and ``--output``, and return the path of the codes page.

    Raises:
        ConfigError: If the number is out of range, or the page cannot be written.
    """
    if not 1 <= num_documents <= MAX_DOCUMENTS:
        raise ConfigError(f"--images is {num_documents}: use 1 to {MAX_DOCUMENTS}")
    if output is None:
        output = html.report_path(recipe.storage, recipe.dataset, "codes")
    html.check_page(output)
    return output


def inspect_codes(
    recipe: Recipe,
    ids: Sequence[str] = (),
    num_documents: int = 2,
    seed: int = 0,
    noise_variant: int = 0,
    output: str | None = None,
    decoder: str = "",
) -> list[str]:
    """Write an HTML page with images decoded after each scale, and return summary lines to print.

    Args:
        recipe: The recipe of a tokenized dataset.
        ids: Prefixes of document ids or sample ids. If empty, documents are chosen at random.
        num_documents: The maximum number of documents per prefix, or in the random choice.
        seed: The seed of the random choice.
        noise_variant: The 0-based number of the noise variant whose codes are shown.
        output: The page's path. The default is report-<dataset>-codes.html in the workspace.
        decoder: The folder of a diffusion decoder that also draws each image from its input codes.

    Raises:
        ConfigError: Before any decoding, if the codes are missing or come from another tokenizer,
            or if the page cannot be written.
    """
    output = check_options(recipe, num_documents, output)
    tokens, documents = _load_tables(recipe, noise_variant)
    tokenizer = recipe.tokenizer
    diffusion = pkgutil.resolve_name(LOAD_DECODER)(decoder, tokenizer) if decoder else None
    images = find_images(
        recipe.storage, tokens, documents, tokenizer.schedules, ids, num_documents, seed
    )
    images = _without_hidden(recipe, images)
    if not images:
        raise ConfigError(
            "the chosen images are unsafe, on a blocklist, or withheld by a takedown: choose "
            "others with --id or --seed"
        )
    network = tokenizer.load(choose_device())

    cards: list[Card] = []
    by_role: dict[str, list[tuple[CodedImage, Reconstruction]]] = {}
    progress = Progress(tokens.table, len(images), "images")
    for image in images:
        decoded = decode_scales(network, image)
        cards.append(_make_card(image, decoded, diffusion))
        psnr_only = replace(decoded, from_targets=[], from_inputs=[])  # Do not keep the pixels.
        by_role.setdefault(image.role, []).append((image, psnr_only))
        progress.add(1)

    codebook_size = tokens.metadata["num_codes"]
    targets_first = sorted(by_role, reverse=True)
    roles = [summarize(role, by_role[role], codebook_size) for role in targets_first]
    is_stale = token_phases(recipe, documents)[noise_variant].fingerprint != tokens.fingerprint
    page = html.render(
        TEMPLATES,
        "inspect_codes.html",
        table=tokens.table,
        workspace=recipe.storage.path(),
        tokenizer_id=tokens.metadata["tokenizer_id"],
        codebook_size=codebook_size,
        num_scales=images[0].schedule.num_scales,
        stale=STALE if is_stale else None,
        roles=roles,
        cards=cards,
    )

    lines = [STALE, ""] if is_stale else []
    for role in roles:
        lines += [*role.text(), ""]
    path = html.write_page(output, page)
    return [*lines, f"page      {path}"]


def reconstruct_images(recipe: Recipe, num_images: int) -> list[tuple[str, str, float]]:
    """Return random originals and their reconstructions as data URIs, with the PSNR in dB.

    Raises ConfigError if codes are missing, or if another tokenizer created them.
    """
    tokenizer = recipe.tokenizer
    tokens, documents = _load_tables(recipe, noise_variant=0)
    images = find_images(
        recipe.storage, tokens, documents, tokenizer.schedules, num_documents=num_images
    )
    network = tokenizer.load(choose_device())

    pairs = []
    for image in _without_hidden(recipe, images)[:num_images]:
        [rgb] = decode(network, image.corrected_codes[None], image.schedule)
        decibels = psnr_db(mse(image.original, rgb))
        pairs.append((_uri(image.original, LARGE), _uri(rgb, LARGE), decibels))
    return pairs


def _without_hidden(recipe: Recipe, images: list[CodedImage]) -> list[CodedImage]:
    """Leave out the images that no page may show. Their codes may be older than this decision."""
    hidden = find_hidden(recipe, [image.sample_id for image in images])
    return [image for image in images if image.sample_id not in hidden]


def _uri(rgb: Pixels, side: int) -> str:
    """Return a JPEG data URI of the image, with at most ``side`` pixels on its longer side."""
    return image_uri(shrink(rgb, side), quality=90)


def _load_tables(recipe: Recipe, noise_variant: int) -> tuple[TableRecord, TableRecord]:
    """Return the recipe's token table, and the document table from which it was computed.

    Raises ConfigError if there are no image codes, or if another tokenizer created them.
    """
    if recipe.level is None:
        plural = recipe.modality.plural
        raise ConfigError(f"dataset {recipe.dataset} contains {plural}: it has no codes to inspect")
    if recipe.tokenize is None:
        raise ConfigError("the recipe has no `tokenize` section: add it")
    if not 0 <= noise_variant < recipe.tokenize.noise_variants:
        raise ConfigError(
            f"--noise-variant is {noise_variant}, but tokenize.noise_variants is "
            f"{recipe.tokenize.noise_variants}: use a number below it"
        )

    table = noise_variant_table(recipe.tokens_name, noise_variant)
    tokens = load_existing(recipe.storage, table, "run `nextscale run --until tokenize`")
    identity = recipe.tokenize.operator.tokenizer_id
    if identity != tokens.metadata["tokenizer_id"]:
        raise ConfigError(
            f"the recipe's tokenizer is {identity}, but {tokens.table} was created by "
            f"{tokens.metadata['tokenizer_id']}: use that tokenizer, or run `nextscale run "
            "--until tokenize`"
        )
    return tokens, load_input(recipe.storage, tokens, Tables.DOCUMENTS.of(recipe.dataset))


def _make_card(
    image: CodedImage, decoded: Reconstruction, decoder: DiffusionDecoder | None
) -> Card:
    """Encode an image's reconstructions for the page, and run the diffusion decoder if given."""
    diffusion_result = None
    if decoder is not None:
        rgb = decoder.draw(image.input_codes, image.schedule, image.text)
        # The decoder may upscale, so its image is reduced to the original's size for the PSNR.
        error = mse(image.original, reduce_by_area(rgb, decoder.factor))
        diffusion_result = _uri(rgb, LARGE), psnr_db(error)

    flipped = image.flipped / image.num_codes
    steps = [
        ScaleStep(
            grid=f"{height} × {width}",
            flipped=float(flipped[scale]),
            target_db=float(decoded.target_db[scale]),
            target_uri=_uri(decoded.from_targets[scale], SMALL),
            input_db=float(decoded.input_db[scale]),
            input_uri=_uri(decoded.from_inputs[scale], SMALL),
        )
        for scale, (height, width) in enumerate(image.schedule.grids)
    ]
    return Card(
        image,
        original_uri=_uri(image.original, LARGE),
        target_uri=_uri(decoded.from_targets[-1], LARGE),
        input_uri=_uri(decoded.from_inputs[-1], LARGE),
        decoder=diffusion_result,
        steps=steps,
    )
