"""A small dataset of coloured shapes and photographs, with the bundled embedding."""

import random
import shutil
from pathlib import Path

import yaml
from PIL import Image

import nextscale
from nextscale.examples.demo import shapes
from nextscale.infra.sql import catalog
from nextscale.pipelines.checks.columns import check_rules
from nextscale.pipelines.run import curate

HOSTILE = '<img src=x onerror="document.title=1"> </script> & "quoted"'
EMBEDDING = {"use": "image_embedding", "batch_rows": 2}  # small parts need little padding
EMBEDDINGS = {"name": "embeddings", "operators": [EMBEDDING, "perceptual_hash", "colour"]}


def add_shapes(numbers: range, colours: tuple[str, ...] = tuple(shapes.COLOURS)) -> None:
    Path("images").mkdir(exist_ok=True)
    for number in numbers:
        rng = random.Random(number)
        scene = shapes.Scene(
            colours[number % len(colours)],
            rng.choice(shapes.SHAPES),
            rng.choice([*shapes.POSITIONS]),
        )
        Image.fromarray(shapes.draw(scene, rng)).save(f"images/{number:03}.png")
        Path(f"images/{number:03}.txt").write_text(scene.caption)


def add_photos(photos: Path) -> None:
    shutil.copytree(photos, "images", dirs_exist_ok=True)
    Path("images/<b>x&.txt").write_text(HOSTILE)
    with Image.open(photos / "coffee.png") as image:
        image.rotate(90).save("images/<b>x&.png")


def curate_scenes(*groups: dict, **sections: object) -> nextscale.Recipe:
    """Write scenes.yaml to the working directory, and curate it without Ray."""
    tree = {
        "dataset": "scenes",
        "workspace": str(Path("workspace").absolute()),
        "sources": [
            {
                "name": "mine",
                "kind": "folder",
                "path": str(Path("images").absolute()),
                "part_rows": 40,
            }
        ],
        "scores": [EMBEDDINGS, *groups],
        "captions": {"operator": {"engine": "given"}},
        "documents": {"level": 64},
    }
    Path("scenes.yaml").write_text(yaml.safe_dump(tree | sections))
    recipe = nextscale.load_recipe("scenes.yaml")
    check_rules(recipe)
    curate(recipe)
    return recipe


def query(recipe: nextscale.Recipe, sql: str) -> list[tuple]:
    with catalog.connect(recipe.storage, query=sql) as con:
        return con.sql(sql).fetchall()
