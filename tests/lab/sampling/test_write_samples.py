"""Images from a prompt by a small model: sizes, seeds, metadata and errors."""

import json
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.lab.diffusion.decoder import DecoderSettings, DiffusionDecoder, save
from nextscale.tokenize_offline import checkpoint
from nextscale.tools.commands.cli import main


def sample(
    capsys: pytest.CaptureFixture[str],
    exported_model: Path,
    output: Path,
    prompt: str,
    *arguments: str,
) -> list[Path]:
    capsys.readouterr()
    options = ["--output", str(output), "--device", "cpu"]
    assert main(["model", "sample", str(exported_model), prompt, *options, *arguments]) == 0
    return [Path(line) for line in capsys.readouterr().out.splitlines()]


def test_each_seed_gives_a_reproducible_image_with_its_size_and_metadata(
    exported_model: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    options = ["--aspect", "4:3", "--guidance", "2"]
    paths = sample(
        capsys, exported_model, tmp_path, "A red fox.", *options, "--images", "2", "--seed", "7"
    )
    # A name consists of the prompt, its hash, the level and the seed.
    assert [path.name for path in paths] == [
        "a-red-fox-04ac4f-256-7.png",
        "a-red-fox-04ac4f-256-8.png",
    ]
    height, width = PAPER.nearest(3, 4, 256).grids[-1]
    assert width > height
    pixels = []
    for seed, path in enumerate(paths, start=7):
        with Image.open(path) as image:
            # Each cell of the last grid covers 16 x 16 pixels.
            assert image.size == (16 * width, 16 * height)
            assert image.text["prompt"] == "A red fox."  # type: ignore[attr-defined]
            assert image.text["seed"] == str(seed)  # type: ignore[attr-defined]
            pixels.append(np.asarray(image))
    assert (pixels[0] != pixels[1]).any()

    # The second image is reproduced by its own seed.
    [repeated_path] = sample(
        capsys, exported_model, tmp_path / "again", "A red fox.", *options, "--seed", "8"
    )
    assert repeated_path.read_bytes() == paths[1].read_bytes()


def test_prompts_without_latin_letters_have_different_names(
    exported_model: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    prompts = ("", "一只红狐狸")
    names = [sample(capsys, exported_model, tmp_path, prompt)[0].name for prompt in prompts]
    assert all(name.startswith("image-") for name in names)
    assert names[0] != names[1]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--aspect", "wide"], "aspect is 'wide': write width:height"),
        (["--aspect", "0:3"], "aspect is '0:3'"),
        (["--images", "0"], "--images is 0: use at least 1"),
        (["--top-p", "2"], "top_p is 2.0: use a fraction"),
        (["--image", "gone.png"], "image gone.png: [Errno 2] No such file"),
    ],
)
def test_invalid_options_are_reported(
    exported_model: Path,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    arguments: list[str],
    message: str,
) -> None:
    capsys.readouterr()
    assert (
        main(
            [
                "model",
                "sample",
                str(exported_model),
                "x",
                "--output",
                str(tmp_path / "out"),
                *arguments,
            ]
        )
        == 2
    )
    error = capsys.readouterr().err
    assert message in error
    assert error.count("\n") == 1
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize(
    ("key", "message"),
    [
        ("tokenizer_id", "has the tokenizer other, not nextscale-"),
        ("vocabulary_id", "was trained with the text vocabulary other"),
    ],
)
def test_a_model_with_another_tokenizer_or_text_vocabulary_is_rejected(
    exported_model: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], key: str, message: str
) -> None:
    metadata = json.loads((exported_model / "config.json").read_text())
    (tmp_path / "config.json").write_text(json.dumps(metadata | {key: "other"}))
    assert main(["model", "sample", str(tmp_path), "x"]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.nightly
def test_a_diffusion_decoder_draws_the_image(
    exported_model: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = DecoderSettings(channels=(16,), num_layers=1)
    # Save an untrained decoder with the size factor 2.
    save(DiffusionDecoder(settings, checkpoint.load(), 2), tmp_path, checkpoint.identity())
    options = ["--decoder", str(tmp_path)]
    [path] = sample(capsys, exported_model, tmp_path / "images", "A red fox.", *options)
    with Image.open(path) as image:
        # The decoder doubles the model's 256 pixels.
        assert image.size == (512, 512)
