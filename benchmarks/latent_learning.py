"""What the model of `make demo-model` learns from the codes of the tokenizer `latent`.

    python -m benchmarks.latent_learning TASK FOLDER [key=value ...]

TASK is shapes, other-shapes or photographs. FOLDER gets the workspace and `samples.png`. This is
the demo at a smaller size: one rank instead of two, 6 images of each scene instead of 40, and 2
samples of each instead of 4.
"""

import sys
from pathlib import Path
from unittest.mock import patch

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageDraw

import nextscale
from nextscale.examples.demo import shapes
from nextscale.examples.demo.images import write_demo_source
from nextscale.examples.demo.model import export_model, write_sheet
from nextscale.infra.image.pixels import decode, resize_crop
from nextscale.infra.intervals import estimate_mean

OTHER_COLOURS = {
    "orange": (245, 140, 20),
    "purple": (130, 40, 170),
    "cyan": (30, 210, 220),
    "pink": (250, 150, 190),
    "brown": (110, 60, 20),
}
PHOTOGRAPHS = {
    "astronaut.png": "an astronaut",
    "camera.png": "a man with a camera",
    "chelsea.png": "a cat",
    "china.jpg": "a tower at a lake",
    "coffee.png": "a cup of coffee",
    "flower.jpg": "a flower",
    "motorcycle_left.png": "a motorcycle",
    "rocket.jpg": "a rocket",
}


def other_coverage(shape: str, x: float, y: float, radius: float) -> NDArray[np.float64]:
    """Replace `shapes._coverage` for crosses and diamonds."""
    mask = Image.new("L", (4 * shapes.SIZE, 4 * shapes.SIZE))
    x, y, r, pen = 4 * x, 4 * y, 4 * radius, ImageDraw.Draw(mask)
    if shape == "cross":
        pen.rectangle((x - r, y - r / 3, x + r, y + r / 3), fill=255)
        pen.rectangle((x - r / 3, y - r, x + r / 3, y + r), fill=255)
    else:
        pen.polygon([(x, y - r), (x + r, y), (x, y + r), (x - r, y)], fill=255)
    return np.asarray(mask.reduce(4)) / 255


def train(folder: Path, overrides: list[str]) -> nextscale.TrainedModel:
    paths = [f"workspace={folder}/workspace", f"sources.shapes.path={folder}/images"]
    changes = ["tokenizer=latent", "hold_out=0", "train.prompts=[]", "train.epochs=100000"]
    recipe = nextscale.load_recipe("demo_model", [*paths, *changes, *overrides])
    nextscale.run(recipe, num_cpus=1)
    return nextscale.TrainedModel(export_model(recipe))


def learn_shapes(folder: Path, overrides: list[str]) -> None:
    shapes.write_shapes(folder / "images", 6, shapes.SEEN)
    scenes = shapes.SCENES * 2
    images = train(folder, overrides).draw([scene.caption for scene in scenes])
    write_sheet(str(folder / "samples.png"), images)
    for name, is_seen in ("seen", True), ("unseen", False):
        pairs = [
            pair for pair in zip(images, scenes, strict=True) if (pair[1] in shapes.SEEN) == is_seen
        ]
        print(
            name,
            len(pairs),
            estimate_mean([shapes.recognise(image) == scene for image, scene in pairs]),
        )


def learn_other_shapes(folder: Path, overrides: list[str]) -> None:
    names = "cross", "diamond"
    scenes = [shapes.Scene(c, s, p) for c in OTHER_COLOURS for s in names for p in shapes.POSITIONS]
    seen = [
        scene for scene in scenes if scene[:2] not in {("orange", "cross"), ("cyan", "diamond")}
    ]
    changes = {"COLOURS": OTHER_COLOURS, "SHAPES": names, "SCENES": scenes, "SEEN": seen}
    with patch.multiple(shapes, _coverage=other_coverage, **changes):
        learn_shapes(folder, overrides)


def learn_photographs(folder: Path, overrides: list[str]) -> None:
    """Show the photographs above what the model draws for their captions."""
    write_demo_source(folder / "demo")
    (folder / "images").mkdir(exist_ok=True)
    originals = []
    for name, caption in PHOTOGRAPHS.items():
        rgb = decode((folder / "demo" / name).read_bytes()).rgb
        originals.append(resize_crop(rgb, shapes.SIZE, shapes.SIZE)[0])
        Image.fromarray(originals[-1]).save(path := folder / f"images/{Path(name).stem}.png")
        path.with_suffix(".txt").write_text(caption)
    repeats = "pack.repeats=40", "tokenize.noise_variants=40", "train.steps=800"
    model = train(folder, ["documents.inversion=0", *repeats, *overrides])
    rows = [np.concatenate(row, axis=1) for row in (originals, model.draw([*PHOTOGRAPHS.values()]))]
    Image.fromarray(np.concatenate(rows)).save(folder / "samples.png")


if __name__ == "__main__":
    TASKS = {
        "shapes": learn_shapes,
        "other-shapes": learn_other_shapes,
        "photographs": learn_photographs,
    }
    TASKS[sys.argv[1]](Path(sys.argv[2]).absolute(), sys.argv[3:])
