"""``nextscale report RECIPE --codes``: images decoded from their codes after each scale.

Writes an HTML page with images from target codes and from input codes next to the originals, and
prints PSNR, flipped codes and codebook usage. At each scale, the inputs correct the errors of
earlier inputs, so all inputs together should reconstruct an image at least as well as the targets.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.networks.devices import choose_device
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.table import load_existing, load_input
from nextscale.pipelines.pages import html
from nextscale.pipelines.pages.templates import TEMPLATES
from nextscale.pipelines.phases.pack.noise_variants import noise_variant_table
from nextscale.pipelines.phases.tokenize import token_phases
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.reports.contact_sheets import image_uri, shrink
from nextscale.pipelines.reports.inspect.code_summary import summarize
from nextscale.pipelines.reports.inspect.coded_images import (
    MAX_DOCUMENTS,
    CodedImage,
    Reconstruction,
    decode_scales,
    find_images,
)
from nextscale.tokenize_offline.codes import decode, reduce_by_area
from nextscale.tokenize_offline.diffusion.decoder import DiffusionDecoder, own_weights
from nextscale.tokenize_offline.diffusion.decoder import load as load_decoder
from nextscale.tokenize_offline.training.evaluation import mse, psnr_db

LARGE, SMALL = 640, 220  # pixels of the longer side: complete images, images of each scale
STALE = "note: these tokens are outdated: run `nextscale run --until tokenize`"


class Card(NamedTuple):
    """An image on the page."""

    image: CodedImage
    original_uri: str
    target_uri: str
    input_uri: str
    decoder: tuple[str, float] | None  # image and PSNR of the diffusion decoder
    # Grid, share of flipped codes, PSNR and image from targets, PSNR and image from inputs.
    steps: list[tuple[str, float, float, str, float, str]]


def check_options(recipe: Recipe, num_documents: int, output: str | None) -> str:
    """Return the path of the page. Raises ConfigError if it or the number is not usable."""
    if not 1 <= num_documents <= MAX_DOCUMENTS:
        raise ConfigError(f"--images is {num_documents}: use 1 to {MAX_DOCUMENTS}")
    output = recipe.storage.path("report-codes.html") if output is None else output
    html.check_page(output)
    return output


def inspect_codes(
    recipe: Recipe,
    ids: Sequence[str] = (),
    num_documents: int = 12,
    seed: int = 0,
    noise_variant: int = 0,
    output: str | None = None,
    decoder: str = "",
) -> list[str]:
    """Write the page (default: report-codes.html in the workspace) and return lines to print.

    See `find_images` for ``ids``, ``num_documents`` and ``seed``. ``decoder`` is the folder of a
    diffusion decoder, which draws images from the input codes. Raises ConfigError before any
    work if codes are missing, if another tokenizer created them, or if the page cannot be written.
    """
    output = check_options(recipe, num_documents, output)
    tokens, documents = _tables(recipe, noise_variant)
    described = recipe.tokenizer
    diffusion = load_decoder(decoder, own_weights(described)) if decoder else None
    tables = tokens, documents
    images = find_images(recipe.storage, *tables, described.schedules, ids, num_documents, seed)
    tokenizer = described.load(choose_device())
    cards: list[Card] = []
    by_role: dict[str, list[tuple[CodedImage, Reconstruction]]] = {}
    progress = Progress(tokens.table, len(images), "images")
    for image in images:
        decoded = decode_scales(tokenizer, image)
        cards.append(_card(image, decoded, diffusion))
        numbers = replace(decoded, from_targets=[], from_inputs=[])  # frees the images
        by_role.setdefault(image.role, []).append((image, numbers))
        progress.add(1)
    codebook_size = tokens.metadata["num_codes"]
    roles = [summarize(role, by_role[role], codebook_size) for role in sorted(by_role)[::-1]]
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
    return [*lines, f"page      {html.write_page(output, page)}"]


def reconstruct_images(recipe: Recipe, num_images: int) -> list[tuple[str, str, float]]:
    """Return random originals and their reconstructions as data URIs, with the PSNR in dB.

    Raises ConfigError if codes are missing, or if another tokenizer created them.
    """
    described, tables = recipe.tokenizer, _tables(recipe, 0)
    images = find_images(recipe.storage, *tables, described.schedules, (), num_images)
    tokenizer, pairs = described.load(choose_device()), []
    for image in images[:num_images]:
        [rgb] = decode(tokenizer, image.corrected_codes[None], image.schedule)
        decibels = psnr_db(mse(image.original, rgb))
        pairs.append((_uri(image.original, LARGE), _uri(rgb, LARGE), decibels))
    return pairs


def _uri(rgb: Pixels, side: int) -> str:
    return image_uri(shrink(rgb, side), quality=90)


def _tables(recipe: Recipe, noise_variant: int) -> tuple[TableRecord, TableRecord]:
    """Return tokens and documents. Raises ConfigError unless they are the recipe's, with images."""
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
    if (identity := recipe.tokenize.operator.tokenizer_id) != tokens.metadata["tokenizer_id"]:
        raise ConfigError(
            f"the recipe's tokenizer is {identity}, but {tokens.table} was created by "
            f"{tokens.metadata['tokenizer_id']}: use that tokenizer, or run `nextscale run "
            "--until tokenize`"
        )
    return tokens, load_input(recipe.storage, tokens, Tables.DOCUMENTS.of(recipe.dataset))


def _card(image: CodedImage, decoded: Reconstruction, decoder: DiffusionDecoder | None) -> Card:
    drawn = None
    if decoder is not None:
        rgb = decoder.draw(image.input_codes, image.schedule, image.text)
        error = mse(image.original, reduce_by_area(rgb, decoder.factor))
        drawn = _uri(rgb, LARGE), psnr_db(error)
    flipped = image.flipped / image.num_codes
    steps = [
        (
            f"{height} × {width}",
            float(flipped[scale]),
            float(decoded.target_db[scale]),
            _uri(decoded.from_targets[scale], SMALL),
            float(decoded.input_db[scale]),
            _uri(decoded.from_inputs[scale], SMALL),
        )
        for scale, (height, width) in enumerate(image.schedule.grids)
    ]
    return Card(
        image,
        _uri(image.original, LARGE),
        _uri(decoded.from_targets[-1], LARGE),
        _uri(decoded.from_inputs[-1], LARGE),
        drawn,
        steps,
    )
