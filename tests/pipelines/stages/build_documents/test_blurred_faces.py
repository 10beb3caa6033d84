"""Boxes of faces from a source reach the documents, and a run warns if faces stay visible."""

import json

import numpy as np
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import decode
from nextscale.pipelines.checks.inputs import check_inputs
from nextscale.pipelines.recipes.load import build_recipe, load_recipe
from nextscale.pipelines.run import curate
from nextscale.tools.init.init import create_recipe
from tests.pipelines.projects import read_segments
from tests.sample_images import FACE_BOX, portrait


@pytest.fixture
def folder(tmp_path):
    folder = tmp_path / "photos"
    folder.mkdir()
    for name, boxes in (("face", [FACE_BOX]), ("none", None), ("bad", [[0.1, 0.2]])):
        portrait().save(folder / f"{name}.png")
        values = {"caption": f"A chessboard called {name}.", "face_bboxes": boxes}
        (folder / f"{name}.json").write_text(json.dumps(values))
    return folder


def recipe_for(folder, *others, **documents):
    sources = [{"name": p.name, "kind": "folder", "path": str(p)} for p in (folder, *others)]
    values = {"dataset": "faces", "workspace": str(folder.parent / "ws"), "sources": sources}
    scores = [{"name": "files", "operators": ["clarity"]}]
    return build_recipe(values | {"scores": scores, "documents": documents})


@pytest.mark.integration
def test_existing_documents_are_blurred_and_follow_their_boxes(folder):
    def sharp_images(**documents):
        """Return whether each image still has its contrast, by the last word of its caption."""
        recipe = recipe_for(folder, **documents)
        curate(recipe)
        segments = [segments for _, segments in read_segments("faces", recipe.workspace)]
        return {
            text["text"].split()[-1]: bool(np.ptp(decode(image["image"]).rgb) > 120)
            for text, image in segments
        }

    # The fixture's images have a face box, no box and a malformed box. Nothing is blurred yet.
    assert sharp_images(blur_boxes=None) == {"face.": True, "none.": True, "bad.": True}
    # The image with a malformed box gets no document.
    assert sharp_images(blur_boxes="face_bboxes") == {"face.": False, "none.": True}

    # A box that is added later also blurs its image.
    values = {"caption": "A chessboard called none.", "face_bboxes": [FACE_BOX]}
    (folder / "none.json").write_text(json.dumps(values))
    assert sharp_images(blur_boxes="face_bboxes") == {"face.": False, "none.": False}


def test_a_named_field_must_exist_in_some_source(folder, photos):
    check_inputs(recipe_for(photos))  # The default needs no boxes.
    check_inputs(recipe_for(folder, photos, blur_boxes="face_bboxes"))
    with pytest.raises(ConfigError, match=r"blur_boxes: .*no `metadata\.face_bboxes`"):
        check_inputs(recipe_for(photos, blur_boxes="face_bboxes"))
    with pytest.raises(ConfigError, match=r"blur_boxes: .*faces`: choose one of face_bboxes"):
        check_inputs(recipe_for(folder, blur_boxes="faces"))


def test_init_blurs_faces(folder):
    new_recipe = create_recipe("images", str(folder), folder.parent / "a.yaml", offline=True)
    assert load_recipe(str(new_recipe.path)).documents.operator.blur_boxes == "face_bboxes"
    assert any("are blurred" in note for note in new_recipe.notes)
