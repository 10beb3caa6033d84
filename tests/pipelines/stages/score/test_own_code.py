"""The guide's model and transform, in recipes and on Ray datasets."""

import io
import re
import shutil
import sys
import tarfile
from pathlib import Path

import cv2
import numpy as np
import pyarrow as pa
import pytest
import ray
import timm
import torch
import yaml
from PIL import Image
from safetensors.torch import load_file, save_file

import nextscale
from nextscale.infra.image.pixels import decode
from nextscale.infra.networks.hub import find_checkpoint
from tests.conftest import published
from tests.pipelines.projects import command, read_segments, save_image, save_recipe, select
from tests.pipelines.ray_data.chains import LocalDataset

GUIDE = (Path(__file__).parents[4] / "docs/guides/own-operator.md").read_text(encoding="utf-8")
MODEL_CODE, *_, TRANSFORM_CODE = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)
*_, TRANSFORM_SECTIONS = map(yaml.safe_load, re.findall(r"```yaml\n(.*?)```", GUIDE, re.DOTALL))
PACKS = {"tokenize": {"operator": {"precision": "fp32"}}, "pack": {}}


@pytest.fixture
def resnet(write_module, photos):
    """A folder with a copy of a published model, next to a folder of photographs."""
    shutil.copytree(find_checkpoint(published("timm/resnet18.a1_in1k")).download(), "resnet")
    Path("pool").mkdir()
    for name in ("chelsea.png", "coffee.png"):
        shutil.copy(photos / name, "pool")
    Path("pool/broken.png").write_text("<html>")
    return str(Path("resnet").resolve())


def score_directly(path, folder):
    """Return the probability of a cat, computed without nextscale."""
    network = timm.create_model(f"local-dir:{folder}", pretrained=True).eval()
    rgb = np.asarray(Image.open(path).convert("RGB"))
    pixels = cv2.resize(rgb, (224, 224), interpolation=cv2.INTER_AREA) / 255
    pixels = (pixels - (0.485, 0.456, 0.406)) / (0.229, 0.224, 0.225)
    with torch.no_grad():
        logits = network(torch.tensor(pixels).float().permute(2, 0, 1)[None])
    return logits.softmax(1)[0, 281:286].sum().item()


def curate_cats(operator):
    scores = [{"name": "cats", "operators": [operator]}]
    nextscale.open(save_recipe("pool", scores=scores, documents={"text": ["{key}"]})).curate()
    return dict(select("SELECT key, cat FROM scores"))


def test_the_guide_needs_15_lines_and_only_public_names():
    assert len([line for line in MODEL_CODE.splitlines() if line]) <= 15
    assert "from nextscale" not in GUIDE
    assert set(re.findall(r"(?<!`)nextscale\.(\w+)", GUIDE)) <= set(nextscale.__all__)


@pytest.mark.integration
def test_a_published_model_becomes_a_score_that_follows_its_weights(write_module, resnet):
    name = write_module(MODEL_CODE)
    operator = {"use": f"{name}:Cats", "model": resnet}
    scores = curate_cats(operator)
    assert scores["chelsea.png"] == pytest.approx(score_directly("pool/chelsea.png", resnet), 1e-3)
    assert scores["coffee.png"] < 0.01 < 0.5 < scores["chelsea.png"]
    assert scores["broken.png"] is None
    assert curate_cats(operator | {"model": "timm/resnet18.a1_in1k"}) == scores

    files = [path.read_bytes() for path in sorted(Path("pool").iterdir())]
    cats = sys.modules[name].Cats(resnet)
    rows = nextscale.score_images(LocalDataset(pa.table({"bytes": files})), [cats], num_gpus=1)
    assert rows.rows["cat"].to_pylist() == pytest.approx([*scores.values()], abs=1e-4)
    assert [stage for stage, num_waits in rows.calls if num_waits] == ["score"]

    curate_cats(operator)
    weights = load_file("resnet/model.safetensors")
    weights["fc.bias"][281] += 100
    save_file(weights, "changed.safetensors")
    shutil.move("changed.safetensors", "resnet/model.safetensors")
    assert curate_cats(operator)["coffee.png"] > 0.99


@pytest.mark.nightly
def test_the_model_runs_on_two_nodes(resnet, second_node):
    namespace = {"__name__": "__main__"}  # Workers get the classes of a script from the driver.
    exec(MODEL_CODE.replace("    columns =", "    version = 1\n    columns ="), namespace)
    cats = namespace["Cats"](resnet)
    expected = score_directly("pool/chelsea.png", resnet)

    file = Path("pool/chelsea.png").read_bytes()
    for node in filter(lambda node: node["Alive"], ray.nodes()):
        on_node = {"ray.io/node-id": node["NodeID"]}
        rows = nextscale.score_images(
            ray.data.from_items([{"bytes": file}]), [cats], label_selector=on_node
        )
        assert rows.take_all()[0]["cat"] == pytest.approx(expected, 1e-3)


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("    def load(self, device): ...", "is incomplete: define `to_input`"),
        (
            "    columns = 'a'\n    load = to_input = print",
            "`columns` is 'a'",
        ),
        (
            "    def load(self, device): return {}\n    def to_input(self, image): return image",
            "`load` has returned no network",
        ),
        (
            "    def load(self, device): return lambda x: x\n"
            "    def to_input(self, image): return image[0, 0]",
            "the scores have the shape (4, 3), expected (4, 1): define `score`",
        ),
    ],
)
def test_a_mistake_in_a_model_gets_one_line(write_module, code, message):
    head = "import nextscale\nclass Net(nextscale.ImageModel):\n    columns = ('a',)\n"
    save_image("pool/0.png", 0, caption="Some colours.")
    operator = {"use": f"{write_module(head + code)}:Net", "model": "pool/0.png"}
    recipe = save_recipe("pool", scores=[{"name": "own", "operators": [operator]}])
    assert message in command("curate", recipe, status=2).splitlines()[-1]


PLAIN = """
from dataclasses import dataclass
import pyarrow as pa

@dataclass(frozen=True)
class Plain:
    reads: tuple[str, ...]
    writes = pa.schema([("length", pa.int32())])

    def __call__(self, batch):
        return batch.append_column("length", pa.compute.utf8_length(batch["caption"]))
"""


def test_an_operator_without_the_base_class_is_refused_with_the_fix(write_module):
    module = write_module(PLAIN)
    save_image("pool/0.png", 0, caption="Some colours.")
    operator = {"use": f"{module}:Plain", "reads": ["caption"]}
    recipe = save_recipe("pool", scores=[{"name": "own", "operators": [operator]}])
    assert "write `class Plain(nextscale.Operator)`" in command("curate", recipe, status=2)


@pytest.mark.parametrize(
    ("column", "value", "advice"),
    [("bytes", b"", "documents.transforms"), ("caption", "Other.", "documents.text")],
)
def test_a_score_that_replaces_media_or_captions_is_refused(write_module, column, value, advice):
    name = write_module(
        "import pyarrow as pa\ndef change(batch):\n"
        f"    values = pa.array([{value!r}] * len(batch), batch['{column}'].type)\n"
        f"    batch = batch.drop_columns('{column}').append_column('{column}', values)\n"
        "    return batch.append_column('done', pa.array([True] * len(batch)))\n"
    )
    save_image("pool/0.png", 0, caption="Some colours.")
    operator = {"use": f"{name}:change", "reads": [column], "columns": {"done": "bool"}}
    recipe = save_recipe("pool", scores=[{"name": "own", "operators": [operator]}])
    printed = command("curate", recipe, status=2)
    assert f"replaces `{column}`" in printed
    assert advice in printed


def sharpness(file, left, top, right, bottom):
    """Return the mean step between the pixels in a part of an image, given in fractions."""
    grey = np.asarray(Image.open(io.BytesIO(file)).convert("L").resize((256, 256)), float)
    part = grey[int(256 * top) : int(256 * bottom), int(256 * left) : int(256 * right)]
    return np.abs(np.diff(part)).mean()


def document_images():
    keys = dict(select("SELECT sample_id, key FROM samples"))
    return {keys[image["sample_id"]]: image["image"] for _, (_, image) in read_segments("pool")}


def exported_images(*options):
    command("export", "pool.yaml", "--output", "export", *options)
    files = {}
    for path in Path("export").rglob("*.tar"):
        with tarfile.open(path) as tar:
            files |= {member.name: tar.extractfile(member).read() for member in tar}
    return {
        files[name.rpartition(".")[0] + ".txt"].decode(): file
        for name, file in files.items()
        if name.endswith((".png", ".jpg"))
    }


@pytest.mark.integration
def test_a_detected_face_is_blurred_in_documents_packs_and_exports(write_module, photos):
    name = write_module(TRANSFORM_CODE)
    sections = yaml.safe_load(yaml.dump(TRANSFORM_SECTIONS).replace("my_lab", name))
    save_image("pool/colours.png", 0, 300, caption="Some colours.")
    shutil.copy(photos / "astronaut.png", "pool")
    Path("pool/astronaut.txt").write_text("An astronaut.")
    original = Path("pool/astronaut.png").read_bytes()
    face = (0.38, 0.17, 0.49, 0.29)
    suit = (0.2, 0.6, 0.6, 0.9)

    command("pack", save_recipe("pool", scores=sections["scores"], documents={}, **PACKS))
    plain = document_images()
    assert sharpness(exported_images()["An astronaut."], *face) == sharpness(original, *face)

    recipe = save_recipe("pool", **sections, **PACKS)
    printed = command("pack", recipe, status=2)
    assert "pack.outdated" in printed
    assert select("SELECT rows_computed FROM runs WHERE \"table\" = 'tokens/pool-256'") == [1, 2]
    command("pack", recipe, "pack.outdated=rebuild")
    assert "nothing to compute: all tables are up to date" in command("pack", recipe)

    changed = document_images()
    assert changed["colours.png"] == plain["colours.png"]
    for file in (changed["astronaut.png"], exported_images()["An astronaut."]):
        assert sharpness(file, *face) < 0.3 * sharpness(original, *face)
        assert sharpness(file, *suit) > 0.8 * sharpness(original, *suit)
    assert decode(exported_images()["An astronaut."]).width == 512
    assert f"`{name}:blur_faces`" in Path("export/README.md").read_text()

    command("forget", recipe, "--where", "key = 'astronaut.png'", "--yes")
    assert list(document_images()) == ["colours.png"]


DARKEN = """
def darken(image, width, factor=0.5):
    if width > 64:
        raise ValueError(f"it is {width + 0} wide")
    return (image * factor).astype("uint8")

def shrink(image):
    return image[::2]
"""


def test_a_transform_that_raises_fails_only_its_row(write_module):
    transform = {"use": f"{write_module(DARKEN)}:darken", "reads": ["width"]}
    for side in (32, 64, 65):
        save_image(f"pool/{side}.png", side, side, caption=f"Colours with {side} pixels.")
    documents = {"level": 64, "transforms": [transform | {"options": {"factor": 0.1}}]}
    command("curate", save_recipe("pool", documents=documents))
    [(status, reason)] = select("SELECT status, reason FROM results WHERE key = '65.png'")
    assert (status, reason) == ("failed", "documents:transform")
    assert "it is 65 wide" in command("explain", "pool.yaml", "65.png")

    # The image that is too small for a document is exported, and must be changed there too.
    images = exported_images()
    assert sorted(images) == ["Colours with 32 pixels.", "Colours with 64 pixels."]
    for file in (*images.values(), *document_images().values()):
        assert decode(file).rgb.max() < 30


@pytest.mark.parametrize(
    ("transform", "sections", "message"),
    [
        ("{}:shrink", {}, "returned uint8 (32, 64, 3) for uint8 (64, 64, 3)"),
        ("{}:darken", {}, "missing a required argument: 'width'"),
        ("{}:darkn", {}, "did you mean `darken`"),
        ("blur", {}, "is not a function: name one as `module:function`"),
        ("{}:shrink", {"media": "video"}, "transforms"),
        ("{}:shrink", {"media": "web", "source": {"kind": "jsonl"}}, "transforms"),
    ],
)
def test_a_mistake_in_a_transform_gets_one_line(write_module, transform, sections, message):
    save_image("pool/0.png", 0, caption="Some colours.")
    documents = {"level": 64, "transforms": [transform.format(write_module(DARKEN))]}
    recipe = save_recipe("pool", documents=documents, **sections)
    assert message in command("curate", recipe, status=2).splitlines()[-1]
