"""The two examples, with their published models, on two Ray nodes and an object store."""

import re
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from nextscale.infra.store.storage import Storage
from tests.chat_server import MODEL, chat_server, width_of_image
from tests.pipelines.ray_data.chains import (
    PHOTOS,
    describe,
    run_recipe,
    tokens_of,
    train_one_step,
    write_clips,
    write_photos,
)

ROOT = Path(__file__).parents[3]
# The head has no CPUs, so all tasks run on other nodes than the driver.
ON_TWO_NODES = """
import runpy, sys
import ray
from ray.cluster_utils import Cluster

memory = {"object_store_memory": 200 << 20}
cluster = Cluster(initialize_head=True, head_node_args={"num_cpus": 0, **memory})
try:
    for _ in range(2):
        cluster.add_node(num_cpus=1, **memory)
    ray.init(cluster.address)
    sys.argv = sys.argv[1:]
    runpy.run_path(sys.argv[0], run_name="__main__")
finally:
    ray.shutdown()
    cluster.shutdown()
"""


def describe_truly(request):
    """Add words that fit the image, because the examples compare the two."""
    subjects = {512: b"An astronaut in an orange suit", 451: b"A tabby cat with green eyes"}
    subject = subjects.get(width_of_image(request), b"A Chinese palace on a hill behind trees")
    status, body = describe(request)
    return status, body.replace(b"A scene", subject)


@pytest.fixture
def url():
    with chat_server(describe_truly) as url:
        yield url


@pytest.fixture
def run_example(s3_server, url):
    """Return a function that runs an example, and returns its packs and its last line."""
    bucket = f"s3://examples-{uuid.uuid4().hex}"
    Storage(bucket).fs.mkdir(bucket)

    def run(name, source):
        arguments = [ROOT / "examples" / name, source, bucket, url, MODEL]
        command = [sys.executable, "-c", ON_TWO_NODES, *map(str, arguments)]
        process = subprocess.run(command, capture_output=True, text=True)
        assert process.returncode == 0, process.stderr[-5000:]
        [result] = re.findall(r"WrittenPacks\(.*", process.stdout)
        return re.search(r"path='(.*?)'", result)[1], result

    return run


def table_of(paths, folder):
    """Return a source of a recipe whose keys are these paths, as in the examples."""
    lines = [
        "id,path,caption",
        *(f"{path},{path.name},A face flies over a palace." for path in paths),
    ]
    (folder / "table.csv").write_text("\n".join(lines))
    return {"kind": "csv", "path": str(folder), "key_column": "id"}


@pytest.mark.parametrize("name", ["ray_data_images.py", "ray_data_videos.py"])
def test_the_examples_are_short(name):
    assert len((ROOT / "examples" / name).read_text().splitlines()) <= 50


def test_the_readme_shows_the_example_for_images():
    example = (ROOT / "examples/ray_data_images.py").read_text()
    assert example[example.index("siglip2 = ") :] in (ROOT / "README.md").read_text()


@pytest.mark.nightly
@pytest.mark.usefixtures("sd_vae")
def test_the_example_for_images_gives_the_codes_of_a_recipe(
    photos, siglip2, tmp_path, url, run_example
):
    folder = tmp_path / "photos"
    write_photos(photos, folder, PHOTOS[:3])
    packs, result = run_example("ray_data_images.py", folder)
    assert "left_out={'probe/unknown_format': 1}" in result

    expected = run_recipe(
        tmp_path / "recipe",
        table_of(sorted(folder.iterdir()), folder) | {"image_column": "path"},
        encoder={"model": siglip2},
        scores=[{"name": "scores", "operators": ["aesthetics", "topics"]}],
        decide={"rules": [{"name": "a", "keep": "aesthetic > 3.9"}], "balance": {"share": 0.9}},
        captions={"operator": {"engine": "openai", "base_url": url, "model": MODEL}},
        tokenizer={"use": "latent"},
    )
    assert len(tokens_of(packs)) >= 2
    assert tokens_of(packs) == tokens_of(expected)
    assert train_one_step(packs, tmp_path / "run") > 0


@pytest.mark.nightly
@pytest.mark.usefixtures("sd_vae")
def test_the_example_for_videos_gives_the_codes_of_a_recipe(
    photos, siglip2, tmp_path, url, run_example
):
    folder = tmp_path / "clips"
    write_clips(photos, folder)
    packs, result = run_example("ray_data_videos.py", tmp_path / "clips.csv")
    assert re.search(r"num_rows=2, left_out={'probe/\w+': 1}", result)

    expected = run_recipe(
        tmp_path / "recipe",
        table_of(sorted(folder.glob("*.mp4")), folder) | {"video_column": "path"},
        media="video",
        encoder={"model": siglip2},
        scores=[{"name": "scores", "operators": ["clarity"]}],
        frames={"every_s": 0.5},
        transitions={"operator": {"engine": "openai", "base_url": url, "model": MODEL}},
        tokenizer={"use": "latent"},
    )
    assert len(tokens_of(packs)) == 1
    assert tokens_of(packs) == tokens_of(expected)
    assert train_one_step(packs, tmp_path / "run") > 0
