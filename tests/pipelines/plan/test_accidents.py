"""No single mistake empties a dataset, and after its repair a run continues with what it has."""

import io
import json
import shutil
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pyarrow as pa
import pytest
from PIL import Image

import nextscale
from nextscale.infra.errors import PluginError
from tests.answers import draw_png, write_tar
from tests.pipelines.projects import command, save_recipe, select
from tests.pipelines.ray_data.chains import LocalDataset

NUM_IMAGES = 20
NIGHTLY = ("pack", "crawl.yaml", "pack.outdated=remove")
MOSAIC = {"tokenizer": "nextscale.examples.own_tokenizer:Mosaic", "tokenize": {}, "pack": {}}
TRANSFORMS = """
import random
import numpy as np

def hide_logo(image, key, mask):
    if key.endswith("3"):
        image[np.load(mask)] = 0
    return image

def hide_all_logos(image, key, mask):
    np.load(mask)
    return hide_logo(image, key, mask)

def hide_some_logos(image, key, mask):
    return hide_all_logos(image, key, mask) if key.startswith("1") else image

def hide_new_logos(image, key, mask):
    return hide_all_logos(image, key, mask) if key.startswith("new") else image

def add_noise(image):
    image[:8] = random.randrange(256)
    return image
"""
# It fails its rows instead of raising, as an operator should for bad data.
SCORE = """
import os
import pyarrow as pa

def look_up(batch):
    error = {"stage": "look_up", "type": "unknown", "message": "the table is missing"}
    error = None if os.path.exists("table.csv") else error
    errors = pa.array([error] * len(batch), batch["error"].type)
    batch = batch.drop_columns("error").append_column("error", errors)
    return batch.append_column("known", pa.repeat(True, len(batch)))
"""

pytestmark = pytest.mark.usefixtures("without_summaries")


@pytest.fixture
def project(write_module):
    for number in range(2):
        write_tar(f"crawl/{number}.tar", range(10 * number, 10 * number + 10))
    command("pack", write_recipe())


def write_recipe(*transforms, **sections):
    documents = {"level": 64, "transforms": transforms}
    return save_recipe("crawl", "webdataset", documents=documents, **MOSAIC, **sections)


def count_packed(name="crawl-64"):
    packs = nextscale.open_packs(f"workspace/packs/{name}")
    return sum(len(packs[number].documents) for number in range(len(packs)))


def count_computed(kind):
    """Return the rows that all runs have computed for the tables of a kind."""
    return sum(select(f"SELECT rows_computed FROM runs WHERE \"table\" LIKE '{kind}/%'"))


def with_mask(function):
    return {"use": function, "reads": ["key"], "options": {"mask": "logo.npy"}}


@pytest.mark.usefixtures("project")
def test_a_transform_without_its_file_stops_the_run_and_a_new_file_changes_the_images(write_module):
    write_recipe(with_mask(f"{write_module(TRANSFORMS)}:hide_all_logos"))
    last_line = command(*NIGHTLY, "--yes", status=2).splitlines()[-1]
    assert "FileNotFoundError" in last_line
    assert count_packed() == NUM_IMAGES

    for number, mask in enumerate((np.eye(64), np.tri(64)), start=1):
        np.save("logo.npy", mask.astype(bool))
        command(*NIGHTLY)
        assert count_packed() == NUM_IMAGES
        assert count_computed("tokens") == NUM_IMAGES + 2 * number  # Two keys end with 3.


@pytest.mark.usefixtures("project")
def test_a_random_transform_stops_the_run(write_module):
    write_recipe(f"{write_module(TRANSFORMS)}:add_noise")
    assert "two different results" in command(*NIGHTLY, status=2).splitlines()[-1]
    assert count_computed("documents") == NUM_IMAGES


@pytest.mark.parametrize(
    ("function", "message"),
    [("add_noise", "two different results"), ("hide_all_logos", "FileNotFoundError")],
)
def test_a_transform_also_gets_its_trial_on_a_ray_dataset(write_module, function, message):
    name = f"{write_module(TRANSFORMS)}:{function}"
    files = [draw_png(number) for number in range(10)]
    rows = pa.table({"bytes": files, "key": list("0123456789"), "caption": ["Colours."] * 10})
    transform = name if function == "add_noise" else with_mask(name)
    codes = nextscale.ExtractCodes(level=64)
    with pytest.raises(PluginError, match=message):
        nextscale.build_image_documents(
            nextscale.add_ids(LocalDataset(rows), "key"), codes, transforms=[transform]
        )


@pytest.mark.promise
@pytest.mark.usefixtures("project")
def test_a_step_whose_rows_fail_changes_no_table_and_needs_no_retry(write_module):
    operator = {"use": f"{write_module(SCORE)}:look_up", "columns": {"known": "bool"}}
    write_recipe(scores=[{"name": "known", "operators": [operator]}])
    for _ in range(2):  # The next night must not continue with the failed rows.
        last_line = command(*NIGHTLY, status=2).splitlines()[-1]
        assert (
            "20 of 20 new rows have failed, mostly as look_up:unknown (the table is missing)"
            in last_line
        )
    assert select("SELECT count(*) FROM documents") == [NUM_IMAGES]

    Path("table.csv").touch()
    command(*NIGHTLY)
    assert (count_packed(), count_computed("tokens")) == (NUM_IMAGES, NUM_IMAGES)


@pytest.mark.usefixtures("project")
def test_a_night_of_bad_files_needs_max_failed_and_never_yes():
    def add_bad_files(start, stop):
        write_tar(f"crawl/{start}.tar", range(start, stop), draw=lambda number: b"<html>")

    add_bad_files(20, 29)  # A few bad files are normal.
    command(*NIGHTLY)
    for start, stop in ((29, 39), (39, 220)):
        add_bad_files(start, stop)
        printed = command(*NIGHTLY, "--yes", status=2)
        assert f"of {stop - start} new rows have failed" in printed
        command(*NIGHTLY, "max_failed=1")
    for path in Path("crawl").iterdir():  # The known failures are not new.
        path.touch()
    command(*NIGHTLY)
    assert count_packed() == NUM_IMAGES


def test_many_small_images_do_not_excuse_the_failures_of_new_ones(write_module):
    def draw_mostly_small(number):
        image = Image.open(io.BytesIO(draw_png(number)))
        file = io.BytesIO()
        image.resize((40, 40) if number else image.size).save(file, "PNG")
        return file.getvalue()

    write_tar("crawl/0.tar", range(20), draw=draw_mostly_small)
    command("curate", write_recipe(with_mask(f"{write_module(TRANSFORMS)}:hide_new_logos")))
    write_tar("crawl/new.tar", range(20, 32))
    assert "12 of 12 new rows" in command("curate", "crawl.yaml", status=2)


@pytest.mark.usefixtures("project")
def test_a_new_transform_that_raises_for_half_of_the_images_is_a_loss(write_module):
    write_recipe(with_mask(f"{write_module(TRANSFORMS)}:hide_some_logos"))
    assert "lose 10 of its 20 samples" in command(*NIGHTLY, "--yes", status=2).splitlines()[-1]
    assert count_packed() == count_computed("tokens") == NUM_IMAGES
    write_tar("crawl/2.tar", [20])
    command("curate", "crawl.yaml", status=2)
    assert select("SELECT count(*) FROM documents WHERE error IS NULL") == [NUM_IMAGES]
    command("curate", "crawl.yaml", "max_lost=0.5")
    assert select("SELECT count(*) FROM documents WHERE error IS NULL") == [11]


@pytest.mark.usefixtures("project")
def test_a_file_is_found_next_to_the_recipe_and_an_export_survives_its_loss(
    write_module, monkeypatch
):
    recipe = Path(write_recipe(with_mask(f"{write_module(TRANSFORMS)}:hide_all_logos"))).resolve()
    np.save("logo.npy", np.eye(64, dtype=bool))
    command("curate", recipe)
    command("export", recipe, "--output", "export")
    shards = list(Path("export").resolve().rglob("*.tar"))
    write_tar("crawl/1.tar", range(10, 21))
    monkeypatch.chdir("crawl")
    command("curate", recipe)
    assert (
        sum(
            select(
                "SELECT rows_computed FROM runs WHERE \"table\" = 'documents/crawl'", "../workspace"
            )
        )
        == 41
    )

    monkeypatch.setattr(np, "load", Mock(side_effect=PermissionError))
    command("export", recipe, "--output", "../export", status=2)
    assert shards
    assert all(map(Path.exists, shards))


@pytest.mark.parametrize("cause", ["rule", "disk"])
@pytest.mark.promise
@pytest.mark.usefixtures("project")
def test_removing_a_large_part_of_the_packs_needs_its_amount(cause):
    def cause_accident():
        if cause == "rule":
            write_recipe(decide={"rules": [{"name": "typo", "keep": "key LIKE '0%'"}]})
        else:
            shutil.move("crawl/1.tar", "unmounted.tar")

    cause_accident()
    for options in ((), ("--yes",)):
        assert "max_lost=0.5 pack.outdated=remove" in command(
            "pack", "crawl.yaml", *options, status=2
        )
    assert "lose 10 of its 20" in command(*NIGHTLY, "--yes", status=2).splitlines()[-1]
    assert count_packed() == NUM_IMAGES

    write_recipe()
    if cause == "disk":
        shutil.move("unmounted.tar", "crawl/1.tar")
    command(*NIGHTLY)
    assert count_packed() == count_computed("scores") == count_computed("tokens") == NUM_IMAGES

    cause_accident()
    command(*NIGHTLY, "max_lost=0.45", status=2)
    command(*NIGHTLY, "max_lost=0.5")
    assert count_packed() == NUM_IMAGES // 2


@pytest.mark.nightly
@pytest.mark.parametrize(
    "arguments",
    [
        "crawl.yaml pack.outdated=remove pack.drop_captions=0.2",
        "crawl.yaml pack.outdated=rebuild",
        "crawl.yaml pack.mode=rebuild",
        "mix.yaml",
    ],
)
@pytest.mark.usefixtures("project")
def test_replacing_packs_by_much_smaller_ones_needs_its_amount(arguments):
    component = {"name": "images", "recipe": "crawl.yaml", "share": 1}
    mixture = {"kind": "mixture", "name": "mix", "workspace": "workspace"}
    Path("mix.yaml").write_text(json.dumps(mixture | {"components": [component]}))
    name = "mix" if arguments == "mix.yaml" else "crawl-64"
    command("pack", arguments.split()[0])

    shutil.move("crawl/1.tar", "unmounted.tar")
    printed = command("pack", *arguments.split(), "--yes", status=2)
    assert "lose 10 of its 20" in printed.splitlines()[-1]
    assert count_packed(name) == NUM_IMAGES
    command("pack", *arguments.split(), "max_lost=0.5")
    assert count_packed(name) == NUM_IMAGES // 2
