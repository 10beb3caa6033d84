"""Images decoded from codes: numbers, page, choice of images, and error messages."""

import base64
import dataclasses
import io
import re
import shutil
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
import torch
import yaml
from PIL import Image

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import decode as decode_picture
from nextscale.infra.schema import DOCUMENTS, TOKENS
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.infra.sequence.schedules import parse_schedule
from nextscale.infra.tables import records
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.lab.diffusion.dataset import TokenizedImages
from nextscale.pipelines.commands.cli import main
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.phases.tokenize import token_phases
from nextscale.pipelines.recipes.recipe import Recipe, Tokenize
from nextscale.pipelines.recipes.texts import TextRecipe
from nextscale.pipelines.reports.inspect.code_summary import summarize
from nextscale.pipelines.reports.inspect.coded_images import (
    CodedImage,
    Reconstruction,
    decode_scales,
    find_images,
)
from nextscale.pipelines.reports.inspect.codes import inspect_codes
from nextscale.pipelines.reports.report import write_report
from nextscale.pipelines.sources.source import Source
from nextscale.tokenize_offline import checkpoint
from nextscale.tokenize_offline.codes import decode
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from nextscale.tokenize_offline.metrics import mse, psnr_db
from nextscale.tokenize_offline.protocol import tokenizer_id
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale
from tests.schedules import first_scales

torch.set_num_threads(1)
NUM_SCALES = 12


@pytest.fixture(scope="module")
def tokenizer() -> Any:
    return checkpoint.load()


@pytest.fixture(scope="module")
def coded_once(curated_once: Recipe, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The workspace of `coded`, made once; do not write here."""
    workspace = tmp_path_factory.mktemp("coded") / "workspace"
    shutil.copytree(curated_once.workspace, workspace)
    return workspace


@pytest.fixture
def coded(recipe: Recipe, coded_once: Path) -> Recipe:
    """The small dataset of the tests with its tokens."""
    recipe = dataclasses.replace(recipe, tokenize=Tokenize())
    made = dataclasses.replace(recipe, workspace=str(coded_once))
    if tokens_of(made) is None:
        documents = documents_of(made)
        materialize(made.storage, token_phases(made, documents)[0])
    shutil.copytree(coded_once, recipe.workspace)
    return recipe


def tokens_of(recipe: Recipe) -> TableRecord | None:
    return records.load_record(recipe.storage, "tokens/mixed-256")


def documents_of(recipe: Recipe) -> TableRecord:
    documents = records.load_record(recipe.storage, "documents/mixed")
    assert documents is not None
    return documents


def rows_of(recipe: Recipe, record: TableRecord | None) -> list[dict[str, Any]]:
    assert record is not None
    tables = [recipe.storage.read_table(record.path(n)) for n in range(len(record.parts))]
    return [row for table in tables for row in table.to_pylist()]


def rewrite(recipe: Recipe, table: str, rows: list[dict[str, Any]], schema: pa.Schema) -> None:
    """Replace a table's rows, its record otherwise as it was."""
    record = records.load_record(recipe.storage, table)
    assert record is not None
    bare = pa.schema([field.remove_metadata() for field in schema])
    file = "part-90000.parquet"
    made = pa.Table.from_pylist(rows, schema=bare)
    version = recipe.storage.write_part(f"{table}/{file}", made, schema, "doc_id")
    parts = (Part(file, len(rows), version=version),)
    records.save_record(recipe.storage, dataclasses.replace(record, parts=parts))


def images_of(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [s for row in rows for s in row["segments"] or () if s["kind"] == "image"]


def page_of(recipe: Recipe, **more: Any) -> tuple[str, list[str]]:
    lines = inspect_codes(recipe, **more)
    return (Path(recipe.workspace) / "report-codes.html").read_text(encoding="utf-8"), lines


@pytest.mark.integration
def test_numbers_of_the_summary(coded: Recipe, tokenizer: Any) -> None:
    rows = [row for row in rows_of(coded, tokens_of(coded)) if images_of([row])][:2]
    images = images_of(rows)
    documents = {row["doc_id"]: row for row in rows_of(coded, documents_of(coded))}
    assert len(images) == 2
    page, lines = page_of(coded, ids=[row["doc_id"] for row in rows])
    table = [line.split() for line in lines]
    shown = {line[0]: line[1:] for line in table if len(line) == 9}
    for scale in (1, 7, NUM_SCALES):
        psnr: list[list[float]] = [[], []]
        codes = []
        flipped = 0
        drawn = 0
        for row in rows:
            for segment in images_of([row]):
                schedule = parse_schedule(segment["schedule"])
                ends = [0, *schedule.code_ends]
                span = slice(ends[scale - 1], ends[scale])
                [stored] = [s for s in documents[row["doc_id"]]["segments"] if s["image"]]
                original = decode_picture(stored["image"]).rgb.astype(float)
                for kind, name in enumerate(("target_codes", "input_codes")):
                    decoded = decode(tokenizer, np.array([segment[name]]), schedule, scale)[0]
                    error = ((decoded - original) ** 2).mean()
                    psnr[kind].append(10 * np.log10(255**2 / error))
                pairs = zip(
                    segment["target_codes"][span], segment["input_codes"][span], strict=True
                )
                flipped += sum(a != b for a, b in pairs)
                drawn += segment["sampled"][scale - 1]
                codes += segment["target_codes"][span]
        expected = [
            f"{len(codes):,}",
            f"{drawn / len(codes):.1%}",
            f"{flipped / len(codes):.1%}",
            *(f"{np.mean(values):.2f}" for values in psnr),
            f"{len(set(codes)):,}",
            f"{len(set(codes)) / 4096:.1%}",
        ]
        assert shown[str(scale)][:7] == expected
        for value in expected:
            assert value in page
    assert page.count('class="complete"') == len(images)
    assert page.rindex("<img") < page.index("<table")
    every = [code for image in images for code in image["target_codes"]]
    assert shown["all"][0] == f"{len(every):,}"
    assert shown["all"][5] == f"{len(set(every)):,}"


@pytest.mark.integration
def test_the_report_shows_reconstructions(coded: Recipe, monkeypatch: pytest.MonkeyPatch) -> None:
    page = Path(write_report(coded)).read_text(encoding="utf-8")
    originals, decoded = (
        [
            np.asarray(Image.open(io.BytesIO(base64.b64decode(data))), float)
            for data in re.findall(f'base64,([^"]*)" alt="{name}"', page)
        ]
        for name in ("original", "reconstruction")
    )
    shown = [float(value) for value in re.findall(r"from its codes, (\S+) dB", page)]
    errors = [((a - b) ** 2).mean() for a, b in zip(originals, decoded, strict=True)]
    assert len(shown) == 6
    assert 10 * np.log10(255**2 / np.array(errors)) == pytest.approx(shown, abs=1)  # as JPEGs
    monkeypatch.setitem(sys.modules, "tiktoken", None)
    page = Path(write_report(coded)).read_text(encoding="utf-8")
    assert "[tokenize]" in page
    assert 'alt="reconstruction"' not in page


@pytest.mark.integration
def test_images_of_a_diffusion_decoder(
    coded: Recipe, tokenizer: Any, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Train for one step on the dataset, and show the result next to the tokenizer's images."""
    dataset = tmp_path / "dataset.yaml"
    output = tmp_path / "decoder"
    stored = config.as_dict(coded)
    settings = {name: stored[name] for name in ("dataset", "workspace", "sources")}
    dataset.write_text(yaml.safe_dump(settings | {"scores": [], "tokenize": {}}))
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
    tokens = tokens_of(coded)
    assert tokens is not None
    images = TokenizedImages(coded, tokens)
    rng = np.random.default_rng(0)
    for _ in range(2):
        image = images.draw(rng, rng, 1)
        [drawn] = decode(tokenizer, image.codes[None], image.schedule)
        assert psnr_db(mse(image.rgb, drawn)) > 16  # the codes belong to the image


@pytest.mark.integration
def test_more_scales_are_better_and_inputs_are_not_worse(coded: Recipe, tokenizer: Any) -> None:
    tokens = tokens_of(coded)
    assert tokens is not None
    images = find_images(coded.storage, tokens, documents_of(coded), PAPER, num_documents=4)
    found = [decode_scales(tokenizer, image) for image in images]
    for kind in ("target_db", "input_db"):
        mean = np.mean([getattr(one, kind) for one in found], axis=0)
        assert mean.shape == (NUM_SCALES,)
        assert (np.diff(mean) > -0.1).all()
        assert mean[-1] > mean[0] + 3
    worse = np.mean([one.target_db[-1] - one.input_db[-1] for one in found])
    assert worse < 0
    for image, one in zip(images, found, strict=True):
        assert {p.shape for p in one.from_targets + one.from_inputs} == {image.original.shape}
        assert image.num_codes.sum() == len(image.target_codes)


@pytest.mark.integration
def test_data_cannot_inject_html(coded: Recipe) -> None:
    rows = rows_of(coded, documents_of(coded))
    evil = '<script>alert(1)</script>"><img src=x onerror=alert(2)>\u202e'
    for row in rows:
        for segment in row["segments"] or ():
            segment["text"] = segment["text"] and evil
    rewrite(coded, "documents/mixed", rows, DOCUMENTS)
    page, _ = page_of(coded, num_documents=1)
    assert "default-src &#39;none&#39;" in page
    assert "<script" not in page
    assert "onerror=alert(2)&gt;" in page
    assert "\u202e" not in page
    uris = re.findall(r'src="([^"]*)"', page)
    assert len(uris) == 3 + 2 * NUM_SCALES
    for uri in uris:
        assert uri.startswith("data:image/jpeg;base64,")
        assert max(Image.open(io.BytesIO(base64.b64decode(uri.partition(",")[2]))).size) <= 640


@pytest.mark.integration
def test_images_by_the_start_of_their_ids(coded: Recipe) -> None:
    tokens = tokens_of(coded)
    assert tokens is not None
    find = (coded.storage, tokens, documents_of(coded), PAPER)
    every = find_images(*find, num_documents=50)
    first = every[0]
    second = every[-1]
    for words in ([first.doc_id, second.sample_id], [first.sample_id[:12], second.doc_id[:12]]):
        found = {image.doc_id for image in find_images(*find, words)}
        assert found == {first.doc_id, second.doc_id}
    [one] = find_images(*find, [first.doc_id])
    [segment] = images_of([r for r in rows_of(coded, tokens) if r["doc_id"] == first.doc_id])
    assert one.input_codes.tolist() == segment["input_codes"]
    assert one.target_codes.tolist() == segment["target_codes"]
    assert one.flipped.tolist() == segment["flipped"]
    for words in ([""], [first.doc_id, ""]):
        with pytest.raises(ConfigError, match="--id is empty"):
            find_images(*find, words)
    with pytest.raises(
        ConfigError, match="does not contain an image of a document or sample `'; DROP`"
    ):
        find_images(*find, [first.doc_id, "'; DROP"])


def test_the_random_choice_depends_on_the_seed(coded: Recipe) -> None:
    tokens = tokens_of(coded)
    assert tokens is not None
    find = (coded.storage, tokens, documents_of(coded), PAPER)
    every = [image.doc_id for image in find_images(*find, num_documents=50)]
    draws = [
        tuple(image.doc_id for image in find_images(*find, num_documents=2, seed=seed))
        for seed in (0, 0, 1, 2, 3, 4)
    ]
    assert draws[0] == draws[1]
    assert len(set(draws)) > 1
    assert all(set(draw) <= set(every) and len(draw) == 2 for draw in draws)


@pytest.mark.integration
def test_roles_are_summarized_separately(coded: Recipe) -> None:
    rows = rows_of(coded, tokens_of(coded))
    for image in images_of(rows):
        image["sampled"] = None
    shown = [row for row in rows if images_of([row])][:3]
    images = images_of(shown)
    images[0]["role"] = "condition"
    images[0]["input_codes"] = images[0]["target_codes"]
    rewrite(coded, "tokens/mixed-256", rows, TOKENS)
    page, lines = page_of(coded, ids=[row["doc_id"] for row in shown])
    assert [line for line in lines if line.endswith(("image", "images"))] == [
        f"{len(images) - 1} target images",
        "1 condition image",
    ]
    target, condition = [line.split() for line in lines if line.startswith("all ")]
    assert target[2] == condition[2] == "-"
    assert condition[3] == "0.0%" != target[3]
    assert condition[4] == condition[5]
    assert ">sampled<" not in page
    assert ">1 condition image</h2>" in page


@pytest.mark.integration
def test_noise_variants(coded: Recipe) -> None:
    assert coded.tokenize is not None
    coded = dataclasses.replace(coded, tokenize=Tokenize(noise_variants=3))
    materialize(coded.storage, token_phases(coded, documents_of(coded))[1])
    first = inspect_codes(coded, [], 1)
    second = inspect_codes(coded, [], 1, noise_variant=1)
    assert not first[0].startswith("note")
    assert not second[0].startswith("note")
    assert first != second
    with pytest.raises(
        ConfigError, match=r"mixed-256-r2 does not exist: run `nextscale run --until tokenize`"
    ):
        inspect_codes(coded, noise_variant=2)
    for noise_variant in (-1, 3):
        with pytest.raises(ConfigError, match=f"--noise-variant is {noise_variant}, but"):
            inspect_codes(coded, noise_variant=noise_variant)
    once = dataclasses.replace(coded, tokenize=Tokenize())
    with pytest.raises(ConfigError, match=r"tokenize\.noise_variants is 1: use"):
        inspect_codes(once, noise_variant=1)


def test_the_output_is_checked_before_any_work(
    coded: Recipe, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoint, "load", lambda weights: pytest.fail("work was done"))
    before = sorted(tmp_path.rglob("*"))
    for wrong in ("", str(tmp_path), f"{coded.workspace}/tokens/mixed-256/_table.json/page"):
        with pytest.raises(ConfigError):
            inspect_codes(coded, output=wrong)
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.integration
def test_outdated_tokens(coded: Recipe) -> None:
    changed = dataclasses.replace(coded, tokenize=Tokenize(operator=ExtractCodes(rate=0.1)))
    page, lines = page_of(changed, num_documents=1)
    assert lines[0].startswith("note: these tokens are outdated")
    assert lines[0].split("`")[0] in page


def test_mistakes(coded: Recipe, tmp_path: Path) -> None:
    for number in (0, 201):
        with pytest.raises(ConfigError, match=f"--images is {number}: use 1 to 200"):
            inspect_codes(coded, num_documents=number)
    with pytest.raises(ConfigError, match="no `tokenize` section"):
        inspect_codes(dataclasses.replace(coded, tokenize=None))
    texts = (Source(name="some", kind="jsonl", path=str(tmp_path), media="text"),)
    with pytest.raises(ConfigError, match="dataset mixed contains texts"):
        inspect_codes(TextRecipe(dataset="mixed", workspace=coded.workspace, sources=texts))
    weights = tmp_path / "other.safetensors"
    shutil.copy(checkpoint.bundled(), weights)
    settings = checkpoint.bundled().with_suffix(".json").read_text(encoding="utf-8")
    weights.with_suffix(".json").write_text(settings + "\n")
    other = Nextscale(weights=str(weights))
    with pytest.raises(ConfigError, match=f"was created by {tokenizer_id(Nextscale())}"):
        inspect_codes(dataclasses.replace(coded, tokenizer=other))
    coded.storage.remove("tokens/mixed-256")
    with pytest.raises(
        ConfigError, match="mixed-256 does not exist: run `nextscale run --until tokenize`"
    ):
        inspect_codes(coded)


def test_failed_and_changed_documents(coded: Recipe) -> None:
    rows = rows_of(coded, tokens_of(coded))
    bad = next(row for row in rows if images_of([row]))
    bad |= {"segments": None, "error": {"stage": "codes", "type": "corrupt", "message": "bad"}}
    rewrite(coded, "tokens/mixed-256", rows, TOKENS)
    with pytest.raises(
        ConfigError, match=rf"{bad['doc_id']} has no codes because it failed .codes:corrupt"
    ):
        inspect_codes(coded, [bad["doc_id"]])
    before = rows_of(coded, documents_of(coded))
    good = next(row for row in rows if images_of([row]))["doc_id"]
    rewrite(coded, "documents/mixed", [row for row in before if row["doc_id"] != good], DOCUMENTS)
    with pytest.raises(
        ConfigError, match=f"has changed since .*{good}.*nextscale run --until tokenize"
    ):
        inspect_codes(coded, [good])
    now_failed = [row | {"segments": None} if row["doc_id"] == good else row for row in before]
    rewrite(coded, "documents/mixed", now_failed, DOCUMENTS)
    with pytest.raises(
        ConfigError, match=f"has changed since .*{good}.*nextscale run --until tokenize"
    ):
        inspect_codes(coded, [good])
    turned = [
        segment | {"image": segment["image"] and b"damaged"}
        for row in before
        if row["doc_id"] == good
        for segment in row["segments"]
    ]
    changed = [row | {"segments": turned} if row["doc_id"] == good else row for row in before]
    rewrite(coded, "documents/mixed", changed, DOCUMENTS)
    with pytest.raises(
        ConfigError, match=f"has changed since .*{good}.*nextscale run --until tokenize"
    ):
        inspect_codes(coded, [good])
    texts = [row | {"task": "text"} for row in rows]
    rewrite(coded, "tokens/mixed-256", texts, TOKENS)
    with pytest.raises(ConfigError, match="does not contain images"):
        inspect_codes(coded)


def test_summaries_add_up_scales_and_images() -> None:
    schedule = first_scales(3, 2)
    num_codes = schedule.num_codes
    rng = np.random.default_rng(0)
    images = []
    for number in range(3):
        inputs, targets = rng.integers(0, 8, (2, num_codes))
        image = CodedImage(
            "d", "s", "t2i", "", "target", schedule, inputs, targets, None, np.zeros((1, 1, 3))
        )
        images.append(
            (image, Reconstruction([], [], np.array([10.0, 20 + number]), np.array([9.0, 21])))
        )
    summary = summarize("target", images, 8)
    codes = np.concatenate([image.target_codes for image, _ in images])
    assert [scale.name for scale in (*summary.scales, summary.total)] == ["1", "2", "all"]
    assert summary.total.num_codes == sum(scale.num_codes for scale in summary.scales) == len(codes)
    flipped = np.mean([image.target_codes != image.input_codes for image, _ in images])
    assert summary.total.flipped == pytest.approx(flipped)
    assert (summary.total.sampled, summary.total.target_db, summary.total.input_db) == (
        None,
        21,
        21,
    )
    assert summary.total.num_used == len(set(codes.tolist())) == 8 * summary.total.usage
    shares = np.unique(codes, return_counts=True)[1] / len(codes)
    assert summary.total.perplexity == pytest.approx(np.prod(shares**-shares))
