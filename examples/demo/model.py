"""``make demo-model``: train a model that draws coloured shapes and describes them.

python -m nextscale.examples.demo.model [key=value ...]
"""

import os
import random
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from PIL import Image, ImageDraw

from nextscale.examples.demo import shapes
from nextscale.infra.errors import NextscaleError
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.intervals import estimate_mean
from nextscale.infra.training.checkpoint import list_checkpoints
from nextscale.lab.evaluate.evaluate import evaluate, result_lines
from nextscale.lab.sampling.trained_model import Generation, TrainedModel
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.recipes.training import train_config
from nextscale.pipelines.run import run
from nextscale.tools.commands.cli import show_messages
from nextscale.trainer.export import export, is_exported

RECIPE = "demo_model"
IMAGES_PER_SCENE = 40  # The training set has this many images of each scene.
SAMPLES_PER_SCENE = 4  # The trained model draws each scene this often.


def main(overrides: Sequence[str]) -> int:
    show_messages()
    try:
        recipe = load_recipe(RECIPE, overrides)
        print("drawing the shapes for the dataset", flush=True)
        shapes.write_shapes(recipe.sources[0].storage.root, IMAGES_PER_SCENE)
        run(recipe, until="pack")
        # Two processes are faster than two threads, because the matrices are small.
        launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
        command = ["--nproc-per-node=2", "-m", "nextscale", "train", RECIPE]
        variables = {"OMP_NUM_THREADS": "1"} | os.environ  # Otherwise, the launcher warns.
        training = subprocess.run([*launcher, *command, *overrides], env=variables, check=False)
        if training.returncode != 0:
            return training.returncode
        print("\nevaluating the model on held-out samples", flush=True)
        folder = export_model(recipe)
        model = TrainedModel(folder, recipe.tokenizer)
        print("\n".join(result_lines(evaluate(model, recipe, "shapes", Generation(), yes=True))))
    except NextscaleError as error:
        print(f"demo-model: {error}", file=sys.stderr)
        return 2
    sheet = recipe.storage.path("samples.png")
    print("\ngenerating images and captions for all combinations", flush=True)
    measure_scenes(model, sheet)
    print(f"\ncontact sheet  {sheet}\ntry")
    print(f'  .venv/bin/nextscale model sample {folder} "a red triangle on the left"')
    image = recipe.sources[0].storage.path("00007.png")
    print(f"  .venv/bin/nextscale model sample {folder} --image {image}")
    return 0


def export_model(recipe: Recipe) -> Path:
    """Export the last checkpoint next to the log of its run, and return the folder."""
    config = train_config(recipe, load_existing(recipe.storage, f"packs/{recipe.tokens_name}"))
    assert config is not None
    checkpoint = list_checkpoints(Path(config.output) / "checkpoints")[-1]
    folder = Path(config.output) / checkpoint.name.replace("step", "model")
    if not is_exported(folder):
        export(checkpoint, folder)
    return folder


def measure_scenes(model: TrainedModel, sheet: str) -> None:
    """Print how often images and captions of all scenes are right, and write a contact sheet."""
    scenes = shapes.SCENES * SAMPLES_PER_SCENE
    rng = random.Random(-(10**9))
    images = model.draw([scene.caption for scene in scenes])
    captions = model.generate([shapes.draw(scene, rng) for scene in scenes], mode="text")
    is_right = {
        "images": [shapes.recognise(i) == scene for i, scene in zip(images, scenes, strict=True)],
        "captions": [c == [scene.caption] for c, scene in zip(captions, scenes, strict=True)],
    }
    print("\ncolour, shape and position are all right (95% interval)")
    for kind, outcomes in is_right.items():
        for name, is_seen in ("seen", True), ("unseen", False):
            pairs = zip(outcomes, scenes, strict=True)
            selected = [outcome for outcome, scene in pairs if (scene in shapes.SEEN) == is_seen]
            accuracy = estimate_mean(selected)
            assert accuracy is not None
            interval = f"{accuracy.low:.0%} to {accuracy.high:.0%}"
            print(f"  {kind:<8} of {name:<6} combinations  {accuracy.value:>4.0%}  ({interval})")
    write_sheet(sheet, images)


def write_sheet(path: str, images: Sequence[Pixels]) -> None:
    """Write the first image of each scene with its prompt, which is red if the image is wrong."""
    columns = len(shapes.SHAPES) * len(shapes.POSITIONS)
    width = shapes.SIZE + 4
    height = shapes.SIZE + 20
    sheet = Image.new("RGB", (columns * width, len(shapes.COLOURS) * height), "white")
    for number, (scene, image) in enumerate(zip(shapes.SCENES, images, strict=False)):
        x = number % columns * width
        y = number // columns * height
        sheet.paste(Image.fromarray(image).resize((shapes.SIZE, shapes.SIZE)), (x, y + 16))
        label = " ".join(scene) + ("" if scene in shapes.SEEN else " *")
        colour = "black" if shapes.recognise(image) == scene else "red"
        ImageDraw.Draw(sheet).text((x, y + 2), label, colour, font_size=11)
    sheet.save(path)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
