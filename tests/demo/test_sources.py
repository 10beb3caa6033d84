"""Every file of the demo is credited, and its photographs are really different."""

import json

import av
import pytest
import yaml

import nextscale
from nextscale.examples.demo.sources import MEDIA, USELESS_CAPTIONS, write_clips, write_photographs

OPEN_LICENCES = ("public domain", "no known copyright restrictions", "CC0-1.0", "BSD-2-Clause")
OPEN_LICENCES += tuple(f"CC-BY-{version}.0" for version in (1, 2, 3, 4))


def test_every_distributed_file_has_an_author_and_an_open_licence():
    entries = yaml.safe_load((MEDIA / "credits.yaml").read_text(encoding="utf-8"))
    names = {path.name for path in MEDIA.iterdir()} - {"credits.yaml", "LICENSE-imageio"}
    assert sorted(entry["file"] for entry in entries) == sorted(names)
    assert all(entry["attribution"] and entry["licence"] in OPEN_LICENCES for entry in entries)
    assert USELESS_CAPTIONS.keys() <= names


@pytest.mark.integration
def test_only_the_planted_files_are_duplicates_or_fail(tmp_path):
    write_photographs(tmp_path / "photos")
    paths = {"workspace": f"{tmp_path}/workspace", "sources.photographs.path": f"{tmp_path}/photos"}
    recipe = nextscale.load_recipe("demo_first_look", paths)
    nextscale.run(recipe, "curate")
    results = nextscale.open(recipe).sql("SELECT key, reason FROM results WHERE reason != 'small'")
    reasons = dict(zip(results["key"], results["reason"], strict=True))
    # Either of the two identical files may stay.
    assert (reasons.pop("dahlia.jpg", None) or reasons.pop("dahlia (1).jpg")) == "duplicate"
    assert reasons == {
        "moose_recompressed.jpg": "duplicate",
        "clock.jpg": "blurred",
        "truncated.jpg": "probe:truncated",
        "empty.jpg": "probe:empty",
        "download.jpg": "probe:unknown_format",
    }


def test_the_clips_have_captions_and_can_be_decoded(tmp_path):
    write_clips(tmp_path / "clips")
    paths = [path for path in (tmp_path / "clips").glob("*.mp4") if path.stem != "download"]
    assert len(paths) == 4
    for path in paths:
        assert json.loads(path.with_suffix(".json").read_bytes())["caption"]
        with av.open(path) as container:
            assert next(container.decode(video=0)).height >= 240
