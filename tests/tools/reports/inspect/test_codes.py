"""Images decoded from codes: numbers, page, choice of images, and error messages."""

import base64
import dataclasses
import io
import re
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
import torch
import yaml
from PIL import Image

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import decode as decode_picture
from nextscale.infra.schema import DOCUMENTS, TOKENS
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.infra.sequence.schedules import parse_schedule
from nextscale.infra.sequence.segments import stored_input_codes
from nextscale.infra.tables import records
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.lab.diffusion.dataset import TokenizedImages
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.recipes.sections import Tokenize
from nextscale.pipelines.run import curate
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.extract_codes.token_tables import token_phases
from nextscale.pipelines.texts.recipe import TextRecipe
from nextscale.tokenize_offline import checkpoint
from nextscale.tokenize_offline.codes import decode
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from nextscale.tokenize_offline.metrics import mse, psnr_db
from nextscale.tokenize_offline.protocol import tokenizer_id
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale
from nextscale.tools.commands.cli import main
from nextscale.tools.reports.inspect.code_summary import summarize
from nextscale.tools.reports.inspect.coded_images import (
    CodedImage,
    Reconstruction,
    decode_scales,
    find_images,
)
from nextscale.tools.reports.inspect.codes import inspect_codes
from nextscale.tools.reports.report import write_report
from tests.schedules import first_scales

torch.set_num_threads(1)
LEVEL = 128
NUM_SCALES = 8
CODES = ExtractCodes(level=LEVEL)
PHOTOS = ("astronaut.png", "chelsea.png", "china.jpg", "coffee.png", "flower.jpg", "rocket.jpg")


@pytest.fixture(scope="module")
def tokenizer() -> Any:
    return checkpoint.load()


@pytest.fixture(scope="module")
def coded_once(photos: Path, tmp_path_factory: pytest.TempPathFactory) -> Recipe:
    """A tokenized dataset of six photos, and of one that is too small. Do not write here."""
    folder = tmp_path_factory.mktemp("photos")
    for name, side in (dict.fromkeys(PHOTOS, 2 * LEVEL) | {"camera.png": LEVEL // 4}).items():
        with Image.open(photos / name) as photo:
            photo.thumbnail((side, side))
            photo.save(folder / name)
        (folder / name).with_suffix(".txt").write_text(f"A photograph with the name {name}.")
    recipe = build_recipe(
        {
            "dataset": "mixed",
            "workspace": str(tmp_path_factory.mktemp("coded") / "workspace"),
            "sources": [{"name": "some", "kind": "folder", "path": str(folder), "part_rows": 4}],
            "scores": [],
            "documents": {"level": LEVEL},
            "tokenize": {},
        }
    )
    curate(recipe)
    materialize(recipe.storage, token_phases(recipe, documents_of(recipe))[0])
    return recipe


@pytest.fixture
def coded(coded_once: Recipe, tmp_path: Path) -> Recipe:
    """A copy of `coded_once` that may be changed."""
    shutil.copytree(coded_once.workspace, tmp_path / "workspace")
    return dataclasses.replace(coded_once, workspace=str(tmp_path / "workspace"))


def tokens_of(recipe: Recipe) -> TableRecord | None:
    return records.load_record(recipe.storage, "tokens/mixed-128")


def documents_of(recipe: Recipe) -> TableRecord:
    documents = records.load_record(recipe.storage, "documents/mixed")
    assert documents is not None
    return documents


def rows_of(recipe: Recipe, record: TableRecord | None) -> list[dict[str, Any]]:
    assert record is not None
    tables = [recipe.storage.read_table(record.path(n)) for n in range(len(record.parts))]
    return [row for table in tables for row in table.to_pylist()]


def rewrite(recipe: Recipe, table: str, rows: list[dict[str, Any]], schema: pa.Schema) -> None:
    """Replace a table's rows, and keep the rest of its record."""
    record = records.load_record(recipe.storage, table)
    assert record is not None
    bare = pa.schema([field.remove_metadata() for field in schema])
    file = "part-90000.parquet"
    new_table = pa.Table.from_pylist(rows, schema=bare)
    version = recipe.storage.write_part(f"{table}/{file}", new_table, schema, "doc_id")
    parts = (Part(file, len(rows), version=version),)
    records.save_record(recipe.storage, dataclasses.replace(record, parts=parts))


def images_of(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [s for row in rows for s in row["segments"] or () if s["kind"] == "image"]


def page_of(recipe: Recipe, **more: Any) -> tuple[str, list[str]]:
    lines = inspect_codes(recipe, **more)
    return (Path(recipe.workspace) / "report-mixed-codes.html").read_text(encoding="utf-8"), lines


@pytest.mark.integration
def test_the_summary_equals_statistics_that_are_computed_from_the_codes(
    coded: Recipe, tokenizer: Any
) -> None:
    rows = [row for row in rows_of(coded, tokens_of(coded)) if images_of([row])][:2]
    images = images_of(rows)
    documents = {row["doc_id"]: row for row in rows_of(coded, documents_of(coded))}
    assert len(images) == 2
    page, lines = page_of(coded, ids=[row["doc_id"] for row in rows])
    printed_rows = [line.split() for line in lines]

    # The rows of the printed table have nine cells, of which the first is the scale.
    cells_by_scale = {line[0]: line[1:] for line in printed_rows if len(line) == 9}

    # The statistics are computed again for the first, a middle and the last scale.
    for scale in (1, 5, NUM_SCALES):
        # The two lists are for the target codes and the input codes.
        psnr: list[list[float]] = [[], []]
        codes = []
        num_flipped = 0
        num_sampled = 0
        for row in rows:
            for segment in images_of([row]):
                schedule = parse_schedule(segment["schedule"])
                ends = [0, *schedule.code_ends]
                span = slice(ends[scale - 1], ends[scale])
                [stored_segment] = [s for s in documents[row["doc_id"]]["segments"] if s["image"]]
                original = decode_picture(stored_segment["image"]).rgb.astype(float)
                segment["input_codes"] = stored_input_codes(segment).tolist()
                for kind, name in enumerate(("target_codes", "input_codes")):
                    decoded = decode(tokenizer, np.array([segment[name]]), schedule, scale)[0]
                    error = ((decoded - original) ** 2).mean()
                    psnr[kind].append(10 * np.log10(255**2 / error))
                pairs = zip(
                    segment["target_codes"][span], segment["input_codes"][span], strict=True
                )
                num_flipped += sum(a != b for a, b in pairs)
                num_sampled += segment["sampled"][scale - 1]
                codes += segment["target_codes"][span]
        # The columns are the codes, the sampled and flipped shares, both PSNRs, the different
        # codes, and their share of the 4,096 codes of the codebook.
        expected = [
            f"{len(codes):,}",
            f"{num_sampled / len(codes):.1%}",
            f"{num_flipped / len(codes):.1%}",
            *(f"{np.mean(values):.2f}" for values in psnr),
            f"{len(set(codes)):,}",
            f"{len(set(codes)) / 4096:.1%}",
        ]
        assert cells_by_scale[str(scale)][:7] == expected
        for value in expected:
            assert value in page

    # The page shows each complete image once, and all images come before the table.
    assert page.count('class="complete"') == len(images)
    assert page.rindex("<img") < page.index("<table")

    # In the row of totals, cell 0 counts the codes and cell 5 the different codes.
    all_codes = [code for image in images for code in image["target_codes"]]
    assert cells_by_scale["all"][0] == f"{len(all_codes):,}"
    assert cells_by_scale["all"][5] == f"{len(set(all_codes)):,}"


@pytest.mark.integration
def test_the_report_shows_reconstructions(coded: Recipe, monkeypatch: pytest.MonkeyPatch) -> None:
    page = Path(write_report(coded, decodes=True)).read_text(encoding="utf-8")
    # The images are embedded as base64, and their alt text shows which kind each one is.
    originals, decoded = (
        [
            np.asarray(Image.open(io.BytesIO(base64.b64decode(data))), float)
            for data in re.findall(f'base64,([^"]*)" alt="{name}"', page)
        ]
        for name in ("original", "reconstruction")
    )
    shown_db = [float(value) for value in re.findall(r"from its codes, (\S+) dB", page)]
    errors = [((a - b) ** 2).mean() for a, b in zip(originals, decoded, strict=True)]
    # The report shows four reconstructions (`RECONSTRUCTIONS`).
    assert len(shown_db) == 4
    # The tolerance of 1 dB allows for the JPEG compression of the page's images.
    assert 10 * np.log10(255**2 / np.array(errors)) == pytest.approx(shown_db, abs=1)

    # By default, no network is loaded, and the page names the option.
    monkeypatch.setattr(type(coded.tokenizer), "load", None)
    page = Path(write_report(coded)).read_text(encoding="utf-8")
    assert "report --codes" in page
    assert 'alt="reconstruction"' not in page


@pytest.mark.integration
def test_the_page_shows_the_images_of_a_diffusion_decoder(
    coded: Recipe, tokenizer: Any, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Train for one step on the dataset, and show the result next to the tokenizer's images."""
    dataset = tmp_path / "dataset.yaml"
    output = tmp_path / "decoder"
    sources = [{"name": item.name, "kind": item.kind, "path": item.path} for item in coded.sources]
    settings = {"dataset": coded.dataset, "workspace": coded.workspace, "sources": sources}
    settings |= {"scores": [], "documents": {"level": LEVEL}, "tokenize": {}}
    dataset.write_text(yaml.safe_dump(settings))
    recipe = tmp_path / "decoder.yaml"
    network = {"channels": [16], "num_layers": 1}
    tree = {
        "kind": "diffusion_training",
        "tokenized_dataset": str(dataset),
        "output": str(output),
        "decoder": network,
    }
    recipe.write_text(yaml.safe_dump(tree | {"steps": 1, "batch_size": 2, "device": "cpu"}))
    assert main(["train", str(recipe)]) == 0, capsys.readouterr().err
    page, _ = page_of(coded, num_documents=1, decoder=str(output))
    assert page.count("diffusion decoder, from inputs, ") == 1

    # The decoder's training examples have the codes that belong to their images.
    tokens = tokens_of(coded)
    assert tokens is not None
    images = TokenizedImages(coded, tokens)
    rng = np.random.default_rng(0)
    for _ in range(2):
        image = images.draw(rng, rng, 1)
        [decoded] = decode(tokenizer, image.codes[None], image.schedule)
        # The limit of 16 dB is meant to exclude codes that belong to another image.
        assert psnr_db(mse(image.rgb, decoded)) > 16


@pytest.mark.integration
def test_psnr_rises_with_the_scales_and_input_codes_decode_better_than_targets(
    coded: Recipe, tokenizer: Any
) -> None:
    tokens = tokens_of(coded)
    assert tokens is not None
    images = find_images(coded.storage, tokens, documents_of(coded), PAPER, num_documents=4)
    reconstructions = [decode_scales(tokenizer, image) for image in images]
    for kind in ("target_db", "input_db"):
        mean_db = np.mean(
            [getattr(reconstruction, kind) for reconstruction in reconstructions], axis=0
        )
        assert mean_db.shape == (NUM_SCALES,)
        # No scale may lower the PSNR by 0.1 dB or more, and all scales together gain over 3 dB.
        assert (np.diff(mean_db) > -0.1).all()
        assert mean_db[-1] > mean_db[0] + 3

    # After the last scale, the input codes give the higher PSNR.
    target_advantage_db = np.mean(
        [
            reconstruction.target_db[-1] - reconstruction.input_db[-1]
            for reconstruction in reconstructions
        ]
    )
    assert target_advantage_db < 0

    # Every decoded image has the size of its original.
    for image, reconstruction in zip(images, reconstructions, strict=True):
        assert {p.shape for p in reconstruction.from_targets + reconstruction.from_inputs} == {
            image.original.shape
        }
        assert image.num_codes.sum() == len(image.target_codes)


@pytest.mark.integration
def test_data_cannot_inject_html(coded: Recipe) -> None:
    rows = rows_of(coded, documents_of(coded))
    # U+202E is a control character that reverses the direction of the text after it.
    evil = '<script>alert(1)</script>"><img src=x onerror=alert(2)>\u202e'
    for row in rows:
        for segment in row["segments"] or ():
            segment["text"] = segment["text"] and evil
    rewrite(coded, "documents/mixed", rows, DOCUMENTS)
    page, _ = page_of(coded, num_documents=1)

    # The page has a content security policy, whose quotes are escaped as &#39;.
    assert "default-src &#39;none&#39;" in page
    assert "<script" not in page
    assert "onerror=alert(2)&gt;" in page
    assert "\u202e" not in page

    uris = re.findall(r'src="([^"]*)"', page)
    # The page shows the original, two complete reconstructions, and two images per scale.
    assert len(uris) == 3 + 2 * NUM_SCALES
    for uri in uris:
        assert uri.startswith("data:image/jpeg;base64,")
        # No image has a side above `codes.LARGE`, which is 640 pixels.
        assert max(Image.open(io.BytesIO(base64.b64decode(uri.partition(",")[2]))).size) <= 640


@pytest.mark.integration
def test_images_are_found_by_a_prefix_of_their_document_or_sample_id(coded: Recipe) -> None:
    tokens = tokens_of(coded)
    assert tokens is not None
    arguments = (coded.storage, tokens, documents_of(coded), PAPER)
    # The dataset has fewer than 50 documents, so this call returns all images.
    all_images = find_images(*arguments, num_documents=50)
    first = all_images[0]
    second = all_images[-1]
    for ids in ([first.doc_id, second.sample_id], [first.sample_id[:12], second.doc_id[:12]]):
        doc_ids = {image.doc_id for image in find_images(*arguments, ids)}
        assert doc_ids == {first.doc_id, second.doc_id}

    # An image has the codes of its row in the tokens table.
    [coded_image] = find_images(*arguments, [first.doc_id])
    [segment] = images_of([r for r in rows_of(coded, tokens) if r["doc_id"] == first.doc_id])
    assert coded_image.input_codes.tolist() == stored_input_codes(segment).tolist()
    assert coded_image.target_codes.tolist() == segment["target_codes"]
    assert coded_image.flipped.tolist() == segment["flipped"]

    # Empty and unknown ids are reported.
    for ids in ([""], [first.doc_id, ""]):
        with pytest.raises(ConfigError, match="--id is empty"):
            find_images(*arguments, ids)
    with pytest.raises(
        ConfigError, match="does not contain an image of a document or sample `'; DROP`"
    ):
        find_images(*arguments, [first.doc_id, "'; DROP"])


def test_the_random_choice_depends_on_the_seed(coded: Recipe) -> None:
    tokens = tokens_of(coded)
    assert tokens is not None
    arguments = (coded.storage, tokens, documents_of(coded), PAPER)
    all_ids = [image.doc_id for image in find_images(*arguments, num_documents=50)]
    draws = [
        tuple(image.doc_id for image in find_images(*arguments, num_documents=2, seed=seed))
        for seed in (0, 0, 1, 2, 3, 4)
    ]
    # The first two draws have the same seed.
    assert draws[0] == draws[1]
    assert len(set(draws)) > 1
    assert all(set(draw) <= set(all_ids) and len(draw) == 2 for draw in draws)


@pytest.mark.integration
def test_roles_are_summarized_separately(coded: Recipe) -> None:
    rows = rows_of(coded, tokens_of(coded))
    # No image records its sampled codes, so the table shows "-" for them.
    for image in images_of(rows):
        image["sampled"] = None
    shown_rows = [row for row in rows if images_of([row])][:3]
    images = images_of(shown_rows)
    # One of the three shown images becomes a condition image without any flipped code.
    images[0]["role"] = "condition"
    images[0]["input_xor"] = [0] * len(images[0]["input_xor"])
    rewrite(coded, "tokens/mixed-128", rows, TOKENS)

    page, lines = page_of(coded, ids=[row["doc_id"] for row in shown_rows])
    assert [line for line in lines if line.endswith(("image", "images"))] == [
        f"{len(images) - 1} target images",
        "1 condition image",
    ]
    target, condition = [line.split() for line in lines if line.startswith("all ")]
    # Cells 2 to 5 are the sampled share, the flipped share, and the PSNRs of targets and inputs.
    assert target[2] == condition[2] == "-"
    assert condition[3] == "0.0%" != target[3]
    assert condition[4] == condition[5]
    assert ">sampled<" not in page
    assert ">1 condition image</h2>" in page


@pytest.mark.integration
def test_a_noise_variant_can_be_inspected_only_if_it_exists(coded: Recipe) -> None:
    assert coded.tokenize is not None
    coded = dataclasses.replace(coded, tokenize=Tokenize(operator=CODES, noise_variants=3))
    # Variant 1 is tokenized in addition to variant 0, but variant 2 is not.
    materialize(coded.storage, token_phases(coded, documents_of(coded))[1])
    # Each call shows one random document. A first line with "note" would report outdated tokens.
    first_lines = inspect_codes(coded, [], 1)
    second_lines = inspect_codes(coded, [], 1, noise_variant=1)
    assert not first_lines[0].startswith("note")
    assert not second_lines[0].startswith("note")
    assert first_lines != second_lines
    with pytest.raises(ConfigError, match="mixed-128-r2"):
        inspect_codes(coded, noise_variant=2)


def test_a_missing_or_impossible_noise_variant_is_reported(coded: Recipe) -> None:
    coded = dataclasses.replace(coded, tokenize=Tokenize(operator=CODES, noise_variants=3))
    with pytest.raises(
        ConfigError, match=r"mixed-128-r2 does not exist: run `nextscale run --until tokenize`"
    ):
        inspect_codes(coded, noise_variant=2)

    # These numbers are outside the range that the recipe allows.
    for noise_variant in (-1, 3):
        with pytest.raises(ConfigError, match=f"--noise-variant is {noise_variant}, but"):
            inspect_codes(coded, noise_variant=noise_variant)
    single_variant_recipe = dataclasses.replace(coded, tokenize=Tokenize(operator=CODES))
    with pytest.raises(ConfigError, match=r"tokenize\.noise_variants is 1: use"):
        inspect_codes(single_variant_recipe, noise_variant=1)


def test_the_output_is_checked_before_any_work(
    coded: Recipe, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoint, "load", lambda weights: pytest.fail("work was done"))
    files_before = sorted(tmp_path.rglob("*"))
    # The outputs are an empty path, a folder, and a path inside a file.
    for invalid_output in (
        "",
        str(tmp_path),
        f"{coded.workspace}/tokens/mixed-128/_table.json/page",
    ):
        with pytest.raises(ConfigError):
            inspect_codes(coded, output=invalid_output)
    assert sorted(tmp_path.rglob("*")) == files_before


@pytest.mark.integration
def test_outdated_tokens_are_shown_with_a_note(coded: Recipe) -> None:
    # The stored tokens were computed with the default rate of noise.
    operator = ExtractCodes(level=LEVEL, rate=0.1)
    changed_recipe = dataclasses.replace(coded, tokenize=Tokenize(operator=operator))
    page, lines = page_of(changed_recipe, num_documents=1)
    assert lines[0].startswith("note: these tokens are outdated")
    # The page has the same note, which is compared up to its first backtick.
    assert lines[0].split("`")[0] in page


def test_invalid_options_and_unsuitable_recipes_are_reported(coded: Recipe, tmp_path: Path) -> None:
    for number in (0, 201):
        with pytest.raises(ConfigError, match=f"--images is {number}: use 1 to 200"):
            inspect_codes(coded, num_documents=number)
    with pytest.raises(ConfigError, match="no `tokenize` section"):
        inspect_codes(dataclasses.replace(coded, tokenize=None))
    text_sources = (Source(name="some", kind="jsonl", path=str(tmp_path), media="text"),)
    with pytest.raises(ConfigError, match="dataset mixed contains texts"):
        inspect_codes(TextRecipe(dataset="mixed", workspace=coded.workspace, sources=text_sources))

    # An added line break in the settings gives the copied tokenizer another id.
    weights = tmp_path / "other.safetensors"
    shutil.copy(checkpoint.bundled(), weights)
    settings = checkpoint.bundled().with_suffix(".json").read_text(encoding="utf-8")
    weights.with_suffix(".json").write_text(settings + "\n")
    other_tokenizer = Nextscale(weights=str(weights))
    with pytest.raises(ConfigError, match=f"was created by {tokenizer_id(Nextscale())}"):
        inspect_codes(dataclasses.replace(coded, tokenizer=other_tokenizer))

    # The tokens are missing.
    coded.storage.remove("tokens/mixed-128")
    with pytest.raises(
        ConfigError, match="mixed-128 does not exist: run `nextscale run --until tokenize`"
    ):
        inspect_codes(coded)


def test_failed_and_changed_documents_are_reported(coded: Recipe) -> None:
    # A document has failed during tokenization.
    rows = rows_of(coded, tokens_of(coded))
    failed_row = next(row for row in rows if images_of([row]))
    failed_row |= {
        "segments": None,
        "error": {"stage": "codes", "type": "corrupt", "message": "bad"},
    }
    rewrite(coded, "tokens/mixed-128", rows, TOKENS)
    with pytest.raises(
        ConfigError, match=rf"{failed_row['doc_id']} has no codes because it failed .codes:corrupt"
    ):
        inspect_codes(coded, [failed_row["doc_id"]])

    # Another document was removed after it was tokenized.
    documents = rows_of(coded, documents_of(coded))
    doc_id = next(row for row in rows if images_of([row]))["doc_id"]
    rewrite(
        coded, "documents/mixed", [row for row in documents if row["doc_id"] != doc_id], DOCUMENTS
    )
    with pytest.raises(
        ConfigError, match=f"has changed since .*{doc_id}.*nextscale run --until tokenize"
    ):
        inspect_codes(coded, [doc_id])

    # This document has lost its segments.
    without_segments = [
        row | {"segments": None} if row["doc_id"] == doc_id else row for row in documents
    ]
    rewrite(coded, "documents/mixed", without_segments, DOCUMENTS)
    with pytest.raises(
        ConfigError, match=f"has changed since .*{doc_id}.*nextscale run --until tokenize"
    ):
        inspect_codes(coded, [doc_id])

    # This document's image is damaged.
    damaged_segments = [
        segment | {"image": segment["image"] and b"damaged"}
        for row in documents
        if row["doc_id"] == doc_id
        for segment in row["segments"]
    ]
    damaged_documents = [
        row | {"segments": damaged_segments} if row["doc_id"] == doc_id else row
        for row in documents
    ]
    rewrite(coded, "documents/mixed", damaged_documents, DOCUMENTS)
    with pytest.raises(
        ConfigError, match=f"has changed since .*{doc_id}.*nextscale run --until tokenize"
    ):
        inspect_codes(coded, [doc_id])

    # The tokens contain only texts.
    text_rows = [row | {"task": "text"} for row in rows]
    rewrite(coded, "tokens/mixed-128", text_rows, TOKENS)
    with pytest.raises(ConfigError, match="does not contain images"):
        inspect_codes(coded)


def test_summaries_add_up_scales_and_images() -> None:
    # The schedule has the first 2 scales of row 3 in the paper's table.
    schedule = first_scales(3, 2)
    num_codes = schedule.num_codes
    rng = np.random.default_rng(0)
    images = []
    for number in range(3):
        inputs, targets = rng.integers(0, 8, (2, num_codes))
        image = CodedImage(
            "d", "s", "t2i", "", "target", schedule, inputs, targets, None, np.zeros((1, 1, 3))
        )
        # The two arrays are the PSNRs of targets and inputs after each of the 2 scales.
        images.append(
            (image, Reconstruction([], [], np.array([10.0, 20 + number]), np.array([9.0, 21])))
        )

    # The codebook has 8 codes.
    summary = summarize("target", images, 8)
    codes = np.concatenate([image.target_codes for image, _ in images])
    assert [scale.name for scale in (*summary.scales, summary.total)] == ["1", "2", "all"]
    assert summary.total.num_codes == sum(scale.num_codes for scale in summary.scales) == len(codes)
    flipped = np.mean([image.target_codes != image.input_codes for image, _ in images])
    assert summary.total.flipped == pytest.approx(flipped)
    # The total has the PSNR after the last scale. For targets, it is the mean of 20, 21 and 22.
    assert (summary.total.sampled, summary.total.target_db, summary.total.input_db) == (
        None,
        21,
        21,
    )
    assert summary.total.num_used == len(set(codes.tolist())) == 8 * summary.total.usage

    # The perplexity is exp(entropy), which equals this product.
    shares = np.unique(codes, return_counts=True)[1] / len(codes)
    assert summary.total.perplexity == pytest.approx(np.prod(shares**-shares))
