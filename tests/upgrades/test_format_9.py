"""Everything that commit d499ec73 has stored opens whole: tables, packs, exports and models."""

import io
import re
import tarfile
from pathlib import Path
from unittest.mock import patch

import pytest
from PIL import Image

import nextscale
from nextscale.examples.own_tokenizer import MosaicNetwork
from nextscale.lab.sampling.trained_model import TrainedModel
from nextscale.tools.workspace.status import status
from tests.pipelines.projects import command, select
from tests.upgrades import earlier_workspace as earlier
from tests.upgrades.stand_in import SCORED_KEYS
from tests.upgrades.write_workspace import TOKENIZER

pytestmark = pytest.mark.usefixtures("facts")
EXPORT = Path("workspace/exports/photos-webdataset")


@pytest.fixture
def format_number():
    return 9


def read_export():
    """Return the exported files by their names, without the positions that a takedown shifts.

    A PNG is given by its pixels, because its compression depends on the version of Pillow.
    """
    members = {}
    for path in EXPORT.rglob("*.tar"):
        with tarfile.open(path) as tar:
            for member in tar:
                content = tar.extractfile(member).read()
                if content.startswith(b"\x89PNG"):
                    image = Image.open(io.BytesIO(content))
                    content = image.size, image.tobytes()
                members[re.sub(r"-\d+", "", member.name)] = content
    return members


@pytest.mark.promise
@pytest.mark.usefixtures("without_summaries")
def test_datasets_and_mixtures_compute_nothing_and_keep_their_shards(server):
    shards = earlier.read_shards()
    with patch.object(MosaicNetwork, "encode", side_effect=AssertionError("it is encoded again")):
        for recipe in ("photos", "reviewed", "best", "unified"):
            command("pack", f"{recipe}.yaml")
    assert not Path(SCORED_KEYS).exists()
    assert server.answered == []
    assert earlier.read_shards() == shards
    assert select("SELECT count(*) FROM documents WHERE dataset = 'notes'") == [30]


@pytest.mark.parametrize("recipe", ["photos", "reviewed", "clips", "notes"])
def test_status_only_lacks_the_copies_of_dropped_images_before_the_first_run(recipe):
    states = status(nextscale.load_recipe(f"{recipe}.yaml"))
    outdated = {state.table for state in states if state.state != "done"}
    expected = {f"dropped/{recipe}"} if recipe in ("photos", "reviewed") else set()
    if recipe == "reviewed":  # Its early rule may have skipped a dropped image.
        expected |= {"scores/reviewed/hashes", "scores/reviewed/model", "decisions/reviewed"}
        expected |= {"duplicates/reviewed/exact", "duplicates/reviewed/perceptual"}
        expected |= {"captions/reviewed", "documents/reviewed", "tokens/reviewed-64"}
        expected |= {"packs/reviewed-64"}
    if recipe == "clips":  # Version 13 of `FrameSelection` selects the frames again.
        expected = {"frames/clips-64", "captions/clips", "documents/clips", "tokens/clips-64"}
    assert {table for table in outdated if not table.startswith("train")} == expected


@pytest.mark.usefixtures("without_summaries")
def test_the_export_keeps_its_files_and_a_takedown_reaches_it():
    members = read_export()
    num_examples = len(earlier.PATTERNS["photos"]) - 2  # One is dropped, and one is forgotten.
    assert sum(name.endswith(".txt") for name in members) == num_examples
    command("curate", "photos.yaml")
    command("export", "photos.yaml")
    assert read_export() == members

    command("forget", "photos.yaml", "--where", "caption = 'Alt text 0'", "--verify")
    assert sum(name.endswith(".txt") for name in read_export()) == num_examples - 1


@pytest.mark.usefixtures("without_summaries")
def test_a_stream_resumes_from_its_state(facts):
    command("pack", "unified.yaml")
    stream = nextscale.PackStream(nextscale.open_packs(earlier.STREAMED_PACKS))
    stream.load_state_dict(facts["stream"]["state"])
    assert len(facts["stream"]["remaining"]) > 1
    assert list(map(earlier.describe_pack, stream)) == facts["stream"]["remaining"]


def test_the_exported_model_has_its_weights_and_draws(facts):
    assert earlier.sum_weights() == pytest.approx(facts["weights"])
    [image] = TrainedModel(earlier.MODEL, TOKENIZER).draw(["An old mosaic."])
    assert image.shape == (64, 64, 3)
