"""From image files through documents to codes and back, for all kinds and orientations."""

import dataclasses
import io
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
import torch
from PIL import Image, ImageOps
from skimage import data

from docs.tools.tables_doc import QUERIES
from nextscale.infra.image import pixels
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.schema import ERROR_TYPE, TOKENS
from nextscale.infra.sequence.paper_schedules import nearest_row
from nextscale.infra.sequence.schedules import parse_schedule
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.operators.image.image_document import ImageText
from nextscale.pipelines.engine.phase_spec import check_columns
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.images import ImageRecipe
from nextscale.pipelines.recipes.sections import Tokenize
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.extract_codes.token_tables import token_phases
from nextscale.tokenize_offline import checkpoint
from nextscale.tokenize_offline.codes import decode
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from nextscale.tokenize_offline.model.tokenizer import Tokenizer

[FLIPS] = [query for question, query in QUERIES if "self-correction" in question]
ORIENTATION = 0x0112  # the EXIF tag
# The inverse of Pillow's exif_transpose for each value.
STORED = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_90,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_270,
}


@pytest.fixture(scope="module")
def tokenizer() -> Tokenizer:
    torch.set_num_threads(1)
    return checkpoint.load()


@pytest.fixture(scope="module")
def upright() -> Image.Image:
    """A photograph without symmetry, 4 : 3."""
    return Image.fromarray(data.astronaut()[:384])


def stored(image: Image.Image, format_: str, **options: Any) -> bytes:
    out = io.BytesIO()
    image.save(out, format_, **options)
    return out.getvalue()


def rotated(image: Image.Image, orientation: int) -> bytes:
    """Return a JPEG whose pixels are stored with an EXIF orientation."""
    exif = Image.Exif()
    exif[ORIENTATION] = orientation
    return stored(image.transpose(STORED[orientation]), "JPEG", quality=95, exif=exif)


def tokenized(files: list[bytes], rate: float = 0.0, **settings: Any) -> list[dict[str, Any]]:
    count = len(files)
    columns = {
        "doc_id": [f"d{i}" for i in range(count)],
        "sample_id": [f"s{i}" for i in range(count)],
        "source": ["files"] * count,
        "task": ["t2i"] * count,
        "text": ["an image"] * count,
        "bytes": pa.array(files, pa.large_binary()),
        "error": pa.array([None] * count, ERROR_TYPE),
    }
    documents = ImageText(**settings)(pa.table(columns))
    return ExtractCodes(rate=rate)(documents).to_pylist()


def reconstruct(tokenizer: Tokenizer, row: dict[str, Any]) -> Pixels:
    """Return the image that the codes of a document decode to."""
    assert row["error"] is None
    [image] = [segment for segment in row["segments"] if segment["kind"] == "image"]
    codes = np.array([image["target_codes"]])
    return decode(tokenizer, codes, parse_schedule(image["schedule"]))[0]


def psnr(one: Pixels, other: Pixels) -> float:
    error = np.mean((one.astype(np.float64) - other) ** 2)
    return float(10 * np.log10(255**2 / error))


def check_orientation(decoded: Pixels, image: Image.Image) -> None:
    """Check that ``decoded`` resembles ``image``, and resembles its mirrored versions less."""
    rgb = np.asarray(image.convert("RGB"))
    assert decoded.shape[:2] == nearest_row(*rgb.shape[:2]).image_size(256)
    expected, _ = pixels.resize_crop(rgb, *decoded.shape[:2])
    similarity = psnr(decoded, expected)
    assert 18 < similarity < 60
    others = [expected[::-1], expected[:, ::-1], expected[::-1, ::-1]]
    assert all(similarity > psnr(decoded, other) + 3 for other in others)


@pytest.mark.integration
def test_all_kinds_of_files_keep_their_orientation(
    tokenizer: Tokenizer, upright: Image.Image
) -> None:
    rgba = upright.copy()
    rgba.putalpha(Image.new("L", upright.size, 255))
    # The factor 257 maps the 8-bit range to the 16-bit range.
    grey_16_bit = np.asarray(upright.convert("L")).astype(np.uint16) * 257
    files = {
        "jpeg": stored(upright, "JPEG", quality=95),
        "rgba": stored(rgba, "PNG"),
        "cmyk": stored(upright.convert("CMYK"), "JPEG", quality=95),
        "grey": stored(upright.convert("L"), "PNG"),
        "16 bit": stored(Image.fromarray(grey_16_bit), "PNG"),
        **{f"exif {value}": rotated(upright, value) for value in STORED},
    }

    # Each reconstruction must resemble the upright photo more than its mirrored versions.
    for name, row in zip(files, tokenized(list(files.values())), strict=True):
        is_grey = name in ("grey", "16 bit")
        check_orientation(reconstruct(tokenizer, row), upright.convert("L") if is_grey else upright)


@pytest.mark.parametrize(
    "name",
    [
        "exif_portrait_8.jpg",
        "exif_landscape_6.jpg",
        "wesaturate_keong_gray.png",
        "wesaturate_ria_rgba.png",
    ],
)
def test_real_files_keep_their_orientation(tokenizer: Tokenizer, assets: Path, name: str) -> None:
    file = assets / "images" / name
    with Image.open(file) as image:
        expected = ImageOps.exif_transpose(image)
    if expected.mode == "RGBA":
        expected = Image.alpha_composite(Image.new("RGBA", expected.size, "white"), expected)

    # The reconstruction must resemble the upright image more than its mirrored versions.
    [row] = tokenized([file.read_bytes()])
    check_orientation(reconstruct(tokenizer, row), expected)


@pytest.mark.parametrize("is_tall", [False, True])
def test_elongated_images_are_cropped_up_to_the_limit_max_cropped(
    tokenizer: Tokenizer, upright: Image.Image, is_tall: bool
) -> None:
    large_image = upright.resize((1296, 1296))
    short_side = 144
    sizes = [
        (short_side, n * short_side) if is_tall else (n * short_side, short_side) for n in (4, 8, 9)
    ]
    images = [ImageOps.fit(large_image, size) for size in sizes]
    files = [stored(image, "PNG") for image in images]
    # Images are cropped to at most 4:1, so 8:1 loses exactly half and 9:1 loses more.
    *valid_rows, failed_row = tokenized(files, max_cropped=0.5)
    for row, image in zip(valid_rows, images, strict=False):
        check_orientation(reconstruct(tokenizer, row), image)
    assert (failed_row["error"]["stage"], failed_row["error"]["type"]) == (
        "documents",
        "too_elongated",
    )

    # Without a limit, the image of 9:1 is cropped too.
    [cropped_row] = tokenized(files[-1:], max_cropped=1.0)
    check_orientation(reconstruct(tokenizer, cropped_row), images[-1])


@pytest.mark.integration
def test_a_second_noise_variant_does_not_change_the_totals_of_the_tokens_view(
    curated: ImageRecipe,
) -> None:
    totals_sql = (
        "SELECT dataset, task, count(*), sum(num_tokens) FROM tokens GROUP BY ALL ORDER BY ALL"
    )
    documents = records.load_record(curated.storage, "documents/mixed")
    assert documents is not None
    results = []
    for noise_variants in (1, 2):
        section = Tokenize(operator=ExtractCodes(device="cpu"), noise_variants=noise_variants)
        recipe = dataclasses.replace(curated, tokenize=section)
        for phase in token_phases(recipe, documents):
            materialize(recipe.storage, phase)
        with catalog.connect(recipe.storage) as con:
            results.append([con.sql(query).fetchall() for query in (totals_sql, FLIPS)])
    # The totals and the documented query `FLIPS` do not count the second variant.
    assert results[0] == results[1]
    with catalog.connect(curated.storage) as con:
        lengths = [
            con.sql(f"SELECT doc_id, num_tokens FROM {view} ORDER BY ALL").fetchall()
            for view in ("tokens", "token_noise_variants WHERE noise_variant = 1")
        ]
    assert lengths[0] == lengths[1]

    # The lengths are equal, but the codes differ.
    with catalog.connect(curated.storage) as con:
        [(num_equal,)] = con.sql(
            "SELECT count(*) FROM tokens AS t JOIN token_noise_variants AS r USING (doc_id) "
            "WHERE t.token_segments = r.token_segments AND t.task = 't2i'"
        ).fetchall()
    assert num_equal == 0


def test_the_documented_query_counts_the_flipped_codes_of_each_scale(
    tmp_path: Path, upright: Image.Image
) -> None:
    files = [stored(image, "PNG") for image in (upright, ImageOps.mirror(upright))]
    # `rate` is the rate of the noise, which makes input codes differ from target codes.
    rows = tokenized(files, rate=0.6)
    storage = Storage(str(tmp_path))
    table = pa.Table.from_pylist(rows, schema=TOKENS)
    storage.write_part("tokens/mixed-256/v/part-00000.parquet", table, TOKENS, "doc_id")
    part = Part("v/part-00000.parquet", len(rows))
    records.save_record(storage, TableRecord("tokens/mixed-256", "f", "r", "doc_id", (part,)))
    with catalog.connect(storage) as con:
        rows_by_scale = con.sql(FLIPS).fetchall()

    # Each row of the query has a scale (from 1), and its numbers of sampled and flipped codes.
    images = [segment for row in rows for segment in row["segments"] if segment["kind"] == "image"]
    counts = [np.sum([image[name] for image in images], axis=0) for name in ("sampled", "flipped")]
    assert rows_by_scale == [
        (s, *c) for s, c in enumerate(zip(*map(list, counts), strict=True), start=1)
    ]

    # The total equals the number of differing codes, which is large enough for a real check.
    num_flipped = sum(np.count_nonzero(image["input_xor"]) for image in images)
    assert sum(changed for *_, changed in rows_by_scale) == num_flipped > 100


def test_the_table_has_the_level_and_the_metadata_of_the_codes(tmp_path: Path) -> None:
    recipe = ImageRecipe(
        dataset="mixed",
        workspace=str(tmp_path),
        sources=(Source(name="some", kind="folder", path=str(tmp_path)),),
        tokenize=Tokenize(operator=ExtractCodes(device="cpu")),
    )
    documents = TableRecord(
        "documents/mixed", "f", "r", "doc_id", (Part("v/part-00000.parquet", 3),)
    )
    [phase] = token_phases(recipe, documents)
    check_columns(phase)
    assert (phase.table, phase.key, phase.num_parts) == ("tokens/mixed-256", "doc_id", 1)
    assert phase.schema == TOKENS
    assert phase.metadata == ExtractCodes().metadata
