"""The two examples, with their published models, on two Ray nodes and an object store."""

import json
import os
import re
import shutil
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
import json, runpy, sys
import ray
from ray.cluster_utils import Cluster

options = {"object_store_memory": 200 << 20, "include_log_monitor": False}
head = {"num_cpus": 0, "include_dashboard": False, **options}
cluster = Cluster(initialize_head=True, head_node_args=head)
try:
    for _ in range(2):
        cluster.add_node(num_cpus=1, **options)
    ray.init(cluster.address)
    for arguments in json.loads(sys.argv[1]):
        sys.argv = arguments
        runpy.run_path(arguments[0], run_name="__main__")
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


@pytest.fixture(scope="module")
def url():
    with chat_server(describe_truly) as url:
        yield url


@pytest.fixture(scope="module")
def inputs(photos, tmp_path_factory):
    """A folder with the inputs of both examples."""
    folder = tmp_path_factory.mktemp("examples")
    write_photos(photos, folder / "photos", PHOTOS[:3])
    write_clips(photos, folder / "clips")
    return folder


@pytest.fixture(scope="module")
def results(inputs, s3_server, url, siglip2, sd_vae):
    """The packs and the last line of each example. They share a cluster and its workers."""
    sources = {"images": inputs / "photos", "videos": inputs / "clips.csv"}
    scripts = []
    for media, source in sources.items():
        bucket = f"s3://examples-{uuid.uuid4().hex}"
        Storage(bucket).fs.mkdir(bucket)
        scripts.append([f"{ROOT}/examples/ray_data_{media}.py", str(source), bucket, url, MODEL])

    command = [sys.executable, "-c", ON_TWO_NODES, json.dumps(scripts)]
    # Ray would end all idle workers of a node but one, and each new one loads the models.
    variables = os.environ | {"RAY_num_workers_soft_limit": "4"}
    process = subprocess.run(command, capture_output=True, text=True, env=variables)
    assert process.returncode == 0, process.stderr[-5000:]
    lines = re.findall(r"WrittenPacks\(.*", process.stdout)
    return {
        media: (re.search(r"path='(.*?)'", line)[1], line)
        for media, line in zip(sources, lines, strict=True)
    }


def table_of(paths, folder):
    """Copy files to a new folder, and return a source whose keys are their original paths."""
    folder.mkdir()
    for path in paths:
        shutil.copy(path, folder)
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
def test_the_example_for_images_gives_the_codes_of_a_recipe(
    inputs, results, siglip2, tmp_path, url
):
    packs, result = results["images"]
    assert "left_out={'probe/unknown_format': 1}" in result

    expected = run_recipe(
        tmp_path / "recipe",
        table_of(sorted(inputs.glob("photos/*")), tmp_path / "data") | {"image_column": "path"},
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
def test_the_example_for_videos_gives_the_codes_of_a_recipe(
    inputs, results, siglip2, tmp_path, url
):
    packs, result = results["videos"]
    assert re.search(r"num_rows=2, left_out={'probe/\w+': 1}", result)

    expected = run_recipe(
        tmp_path / "recipe",
        table_of(sorted(inputs.glob("clips/*.mp4")), tmp_path / "data") | {"video_column": "path"},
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
