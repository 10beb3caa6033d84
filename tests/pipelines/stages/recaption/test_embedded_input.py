"""The check of captions reads stored embeddings, and only encodes images that have none."""

import shutil
from collections import Counter

import pytest

from nextscale.infra.sql import catalog
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import run
from tests.operators.conftest import model, save_clip

__all__ = ["model", "save_clip"]  # These are fixtures.

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("keep_models", "without_summaries")]
NAMES = ("astronaut.png", "chelsea.png", "coffee.png")  # Only the cat is less than 500 wide.


@pytest.fixture
def work(monkeypatch):
    """Counts the encoded images, and the checks that load the image tower."""
    counts = Counter()
    infer = ImageFeatures.infer

    def count_images(self, batch, inputs):
        inputs = list(inputs)
        counts.update("images" for pixels in inputs if pixels is not None)
        return infer(self, batch, inputs)

    monkeypatch.setattr(ImageFeatures, "infer", count_images)
    monkeypatch.setattr(ImageFeatures, "prepare", lambda _: counts.update(["checks"]))
    return counts


@pytest.fixture
def curate(model, photos, tmp_path):
    """Curates three photographs with one score group, and returns the rows of their captions."""
    folder = tmp_path / "photos"
    folder.mkdir()
    for name in NAMES:
        shutil.copy(photos / name, folder)
        (folder / name).with_suffix(".txt").write_text(f"a photograph of {name[:-4]}")

    def run_recipe(workspace, group, **captions):
        tree = {
            "dataset": "photos",
            "workspace": str(tmp_path / workspace),
            "sources": [{"name": "mine", "kind": "folder", "path": str(folder), "part_rows": 2}],
            "encoder": {"model": model, "precision": "fp32"},
            "scores": [{"name": "sizes", "operators": ["colour"]}, {"name": "models", **group}],
            "captions": {"operator": {"engine": "given"}, **captions},
            "documents": {"level": 64},
        }
        recipe = build_recipe(tree)
        run(recipe, until="curate")
        with catalog.connect(recipe.storage, query="FROM captions") as con:
            return con.sql("FROM captions ORDER BY sample_id").to_arrow_table().to_pydict()

    return run_recipe


@pytest.mark.usefixtures("in_stages")
@pytest.mark.parametrize("gate", [None, "width > 500", "width > 5000"])
def test_each_image_is_encoded_once(curate, work, gate):
    # The gates give all, two or none of the images a stored embedding.
    # The caption check encodes only the others.
    from_embeddings = curate(
        "stored", {"operators": ["image_embedding"], "gate": gate}, similarity={}
    )
    assert work["images"] == len(NAMES)

    # A workspace without embeddings gives the same similarities, apart from rounding.
    from_images = curate("direct", {"operators": ["clarity"]}, similarity={})
    assert len(set(from_images["text_similarity"])) == len(NAMES)
    assert from_embeddings["text_similarity"] == pytest.approx(
        from_images["text_similarity"], abs=1e-3
    )


def test_adding_the_caption_check_later_does_not_load_the_image_encoder(curate, work):
    group = {"operators": ["image_embedding"]}
    curate("workspace", group)
    # `work` counts the encoded images, and the checks that load the image encoder.
    assert work == {"images": len(NAMES), "checks": 1}
    work.clear()

    # The second run scores all captions without any such work.
    assert None not in curate("workspace", group, similarity={})["text_similarity"]
    assert not work


def test_scores_do_not_depend_on_earlier_gates(curate):
    group = {"operators": ["image_embedding"]}
    # The first argument names the workspace. Only `changed` has had a run with a gate.
    curate("changed", group | {"gate": "width > 500"}, similarity={})
    assert curate("changed", group, similarity={}) == curate("new", group, similarity={})
