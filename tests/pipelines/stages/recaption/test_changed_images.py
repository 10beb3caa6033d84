"""Captioners and judges see the image that is trained on, and only changed images cost again."""

import base64
import io
import json
import sys
from pathlib import Path
from unittest import mock

import numpy as np
import pyarrow as pa
import pytest
import ray
from PIL import Image

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.operators.image.probe import Probe
from tests.chat_server import chat_server, completion, image_urls
from tests.pipelines.projects import HASHES, command, read_segments, save_image, save_recipe, select

FACE = [0.25, 0.25, 0.75, 0.75]
TRANSFORMS = """
def cover(image, width, key):
    if key != "2.png":
        image[: width // 2] = 255
    return image
"""
ASKING_TRANSFORM = """
import io

import pyarrow as pa
from PIL import Image

from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.probe import Probe
from nextscale.operators.vlm.judge import Judge

def cover_if_judged(image, text, **settings):
    file = io.BytesIO()
    Image.fromarray(image).save(file, "PNG")
    batch = pa.table({"bytes": [file.getvalue()], "error": pa.nulls(1, ERROR_TYPE)})
    judged = Judge(prompt="quality (1 to 5): Is it good?", **settings)(Probe()(batch))
    image[: 8 * int(judged["quality"][0].as_py())] = 255
    return image
"""

pytestmark = pytest.mark.usefixtures("without_summaries")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "covers", raising=False)


@pytest.fixture
def server():
    """Yield the settings of an operator, and the list of the images that the server gets."""
    images = []

    def respond(request):
        [url] = image_urls(request)
        images.append(Image.open(io.BytesIO(base64.b64decode(url.partition(",")[2]))))
        is_judged = "response_format" in request
        text = f"A person stands before wall number {len(images)}."
        return 200, completion(json.dumps({"reasons": text, "quality": 4}) if is_judged else text)

    with chat_server(respond) as url:
        yield {"engine": "openai", "base_url": url, "model": "seer"}, images


def save_faces(boxes_by_number):
    """Write images with a chequered square, and with the given boxes."""
    for number, boxes in boxes_by_number.items():
        save_image(f"pool/{number}.png", number, 128)
        pixels = np.array(Image.open(f"pool/{number}.png"))
        pixels[32:96, 32:96] = (np.indices((64, 64)) // 8).sum(0)[..., None] % 2 * 255
        Image.fromarray(pixels).save(f"pool/{number}.png")
        fields = {"caption": "A person"} | ({"face_bboxes": boxes} if boxes else {})
        Path(f"pool/{number}.json").write_text(json.dumps(fields))


def count_sharp(images):
    greys = (np.asarray(image.convert("L").resize((128, 128))) for image in images)
    return sum(grey[40:88, 40:88].std() > 50 for grey in greys)


def ask(role, settings):
    """Return the sections of a recipe with a captioner or a judge."""
    if role == "captioner":
        return {"captions": {"operator": settings}}
    judge = {"use": "judge", "prompt": "quality (1 to 5): Is it good?"} | settings
    return {"scores": [HASHES, {"name": "judged", "operators": [judge]}]}


@pytest.mark.promise
@pytest.mark.parametrize("role", ["captioner", "judge"])
def test_given_faces_are_blurred_by_default_and_other_images_keep_their_answers(role, server):
    settings, images = server
    save_faces({0: None, 1: [FACE], 2: [FACE]})
    recipe = save_recipe("pool", **ask(role, settings))
    command("curate", recipe, "documents.blur_boxes=null")
    assert count_sharp(images) == 3

    images.clear()
    command("curate", recipe)
    assert (len(images), count_sharp(images)) == (2, 0)
    documents = (Image.open(io.BytesIO(items[-1]["image"])) for _, items in read_segments("pool"))
    assert count_sharp(documents) == 1


def test_the_first_face_of_a_dataset_is_blurred_and_invalid_boxes_send_nothing(server):
    settings, images = server
    save_faces({0: None})
    recipe = save_recipe("pool", **ask("captioner", settings))
    command("curate", recipe)
    images.clear()
    save_faces({1: [FACE], 2: "unknown"})
    command("curate", recipe)
    assert (len(images), count_sharp(images)) == (1, 0)
    assert select("SELECT key, failed_type FROM results WHERE status = 'failed'") == [
        ("2.png", "bad_boxes")
    ]


@pytest.mark.parametrize("role", ["captioner", "judge"])
def test_a_transform_applies_before_a_request_and_only_its_changes_are_paid(role, server):
    settings, images = server
    save_faces(dict.fromkeys(range(3)))
    command("curate", save_recipe("pool", **ask(role, settings)))
    images.clear()

    Path("covers.py").write_text(TRANSFORMS)
    documents = {"level": 64, "transforms": [{"use": "covers:cover", "reads": ["width", "key"]}]}
    recipe = save_recipe("pool", **ask(role, settings))
    command("curate", recipe, f"documents={json.dumps(documents)}")
    assert [np.asarray(image)[:60].min() > 240 for image in images] == [True, True]


@pytest.mark.parametrize("role", ["captioner", "judge"])
def test_a_transformed_image_keeps_its_answer_if_the_decoder_changes_its_last_bits(role, server):
    settings, images = server
    save_faces(dict.fromkeys(range(2)))
    Path("covers.py").write_text(TRANSFORMS)
    decode_file = Probe.decode_file

    def decode_differently(*arguments, **options):
        content = decode_file(*arguments, **options)
        return content._replace(rgb=content.rgb ^ 1)

    def curate(name, version, width=128):
        transform = {"use": "covers:cover", "reads": ["key"], "options": {"width": width}}
        transform["version"] = version
        documents = {"level": 64, "transforms": [transform]}
        recipe = save_recipe("pool", **ask(role, settings))
        images.clear()
        names = (f"dataset={name}", f"sources.pool.name={name}")
        command("curate", recipe, f"documents={json.dumps(documents)}", *names, "--yes")
        return sum(image.size == (128, 128) for image in images)

    assert curate("first", version=1) == 2
    assert curate("edited", version=2) == 0  # The pixels are equal.
    with mock.patch.object(Probe, "decode_file", decode_differently):
        assert curate("upgraded", version=2) == 0
        assert curate("other", version=2, width=100) == 2


def test_a_judge_gets_a_transform_that_reads_a_score_of_an_earlier_group(server):
    settings, images = server
    save_faces({0: None})
    Path("covers.py").write_text(
        TRANSFORMS.replace("width // 2", "64 if width else 0").replace("width", "phash")
    )
    documents = {"level": 64, "transforms": [{"use": "covers:cover", "reads": ["phash", "key"]}]}
    recipe = save_recipe("pool", **ask("judge", settings))
    command("curate", recipe, f"documents={json.dumps(documents)}")
    assert [np.asarray(image)[:60].min() > 240 for image in images] == [True]


def test_boxes_with_a_width_and_a_height_are_refused():
    save_faces({number: [[64, 64, 30, 30], [8, 8, 30, 30]] for number in range(3)})
    assert "[x, y, width, height]" in command("curate", save_recipe("pool"), status=2)


@pytest.mark.integration
@pytest.mark.usefixtures("ray_session")
@pytest.mark.parametrize("place", ["metadata", "column"])
def test_a_ray_dataset_blurs_for_its_captioner_and_refuses_a_mistyped_field(place, server):
    settings, images = server
    save_faces({0: None})
    boxes = {"face_bboxes": [FACE]}
    row = {"bytes": Path("pool/0.png").read_bytes(), "sample_id": "0", "caption": "A person"}
    row |= boxes if place == "column" else {"metadata": json.dumps(boxes)}
    dataset = ray.data.from_arrow(pa.Table.from_pylist([row]))
    nextscale.recaption_images(dataset, settings).materialize()
    assert (len(images), count_sharp(images)) == (1, 0)

    codes = nextscale.ExtractCodes(level=64)
    [document] = nextscale.build_image_documents(dataset, codes).take_all()
    assert not count_sharp([Image.open(io.BytesIO(document["segments"][-1]["image"]))])
    with pytest.raises((ConfigError, ray.exceptions.RayTaskError), match="face_bboxes"):
        nextscale.build_image_documents(dataset, codes, blur_boxes="faces").materialize()


def test_a_transform_that_asks_a_model_does_not_pay_again_for_new_documents(server):
    settings, images = server
    save_faces({0: [], 1: []})
    Path("covers.py").write_text(ASKING_TRANSFORM)
    transform = {"use": "covers:cover_if_judged", "reads": ["text"], "options": settings}
    for jpeg_quality in (95, 60):
        images.clear()
        documents = {"level": 64, "transforms": [transform], "jpeg_quality": jpeg_quality}
        save_recipe("pool", documents=documents)
        with mock.patch("nextscale.pipelines.stages.build_documents.images.try_transforms"):
            command("curate", "pool.yaml", "--yes")  # A trial asks without the stored answers.
        assert len(images) == (2 if jpeg_quality == 95 else 0)
