"""The stages on a user's Ray dataset give what a recipe gives, and refuse unusable input."""

import io
import os
import re
import sys
from collections import Counter
from dataclasses import dataclass, replace
from typing import ClassVar

import pyarrow as pa
import pytest
import ray
from PIL import Image, ImageOps

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import ERROR_TYPE, sample_id
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.operator import Operator
from nextscale.tools.commands.cli import main
from tests.chat_server import MODEL, chat_server, completion
from tests.operators.conftest import model, save_clip
from tests.pipelines.conftest import this_process
from tests.pipelines.ray_data.chains import (
    LocalDataset,
    describe,
    run_recipe,
    shards_of,
    tokens_of,
    train_one_step,
    write_clips,
    write_photos,
)

__all__ = ["model", "save_clip"]

# Operators travel by value, because a worker would import the trainer with this module.
ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])

CODES = nextscale.ExtractCodes(level=64, precision="fp32", batch_rows=1)
SMALL = {"documents": {"level": 64}, "tokenize": {"operator": {"level": 64, "precision": "fp32"}}}


@pytest.fixture
def server():
    with chat_server(describe) as url:
        yield {"engine": "openai", "base_url": url, "model": MODEL}


def files_of(folder, column="bytes"):
    """Return a table with the name of each file in a folder, and its content or its path."""
    paths = sorted(path for path in folder.iterdir() if path.suffix != ".txt")
    values = [path.read_bytes() if column == "bytes" else str(path) for path in paths]
    return pa.table({"name": [path.name for path in paths], column: values})


def test_the_chain_for_images_writes_the_shards_of_a_recipe(
    photos, tmp_path, server, ray_session, caplog
):
    write_photos(photos, tmp_path / "photos")
    balance = {"by": "format", "cap": 2}
    with this_process():
        expected = run_recipe(
            tmp_path / "recipe",
            {"kind": "folder", "path": str(tmp_path / "photos")},
            **SMALL | {"documents": {"level": 64, "inversion": 0.5, "inversion_seed": 1}},
            scores=[{"name": "scores", "operators": ["clarity"]}],
            decide={"balance": balance},
            captions={"operator": server},
        )

    rows = ray.data.from_arrow(files_of(tmp_path / "photos")).repartition(3)
    rows = nextscale.score_images(nextscale.add_ids(rows, "name"), ["clarity"])
    rows = nextscale.recaption_images(nextscale.resample(rows, balance), server)
    rows = nextscale.build_image_documents(rows, CODES, inversion=0.5, inversion_seed=1)
    written = nextscale.write_packs(nextscale.extract_codes(rows, CODES), tmp_path / "ray", CODES)

    # Two of three JPEGs and two of three PNGs stay. The broken file keeps its first error.
    assert (written.num_rows, written.left_out) == (5, {"probe/unknown_format": 1})
    assert re.search(r" 1 of 5 .* 1 probe/unknown_format", caplog.text)
    tokens = tokens_of(written.path)
    assert {row["task"] for row in tokens.values()} == {"t2i", "i2t"}
    assert tokens == tokens_of(expected)
    assert shards_of(written.path) == shards_of(expected)
    assert main(["packs", "verify", "data-64", "-w", str(tmp_path / "ray")]) == 0
    assert train_one_step(written.path, tmp_path / "run") > 0


@pytest.mark.integration
def test_actors_on_the_simulated_gpu_give_the_codes_of_a_recipe_for_clips(photos, tmp_path, server):
    write_clips(photos, tmp_path / "clips")
    frames = {"every_s": 1, "flow": {"short_side": 128}, "dis_first": False}
    expected = run_recipe(
        tmp_path / "recipe",
        {"kind": "folder", "path": str(tmp_path / "clips")},
        **SMALL,
        media="video",
        scores=[{"name": "scores", "operators": ["clarity", "aesthetics"]}],
        frames=frames,
        transitions={"operator": server},
    )

    files = files_of(tmp_path / "clips", "path")
    rows = LocalDataset(files.append_column("caption", [["A face flies over a palace."] * 2]))
    rows = nextscale.add_ids(rows, "name")
    rows = nextscale.score_clips(rows, ["clarity", "aesthetics"], num_gpus=1)
    rows = nextscale.select_frames(rows, CODES, frames, num_gpus=1)
    rows = nextscale.build_clip_documents(nextscale.recaption_clips(rows, server))
    rows = nextscale.extract_codes(rows, CODES, num_gpus=1)

    broken, event = rows.rows.to_pylist()
    [expected_row] = tokens_of(expected).values()
    assert broken["error"]["stage"] == "probe"
    assert {name: event[name] for name in expected_row} == expected_row
    assert Counter(segment["kind"] for segment in event["segments"])["image"] >= 2
    sql = "SELECT clarity, aesthetic FROM scores WHERE key = 'event.mp4'"
    [scores] = nextscale.connect(tmp_path / "recipe").sql(sql).fetchall()
    assert (event["clarity"], event["aesthetic"]) == pytest.approx(scores, abs=0.05)
    # Each of the three networks has run on the GPU, in an actor with the name of its stage.
    assert [name for name, waits in rows.calls if waits] == [
        "score",
        "select_frames",
        "extract_codes",
    ]


def test_spans_and_unusable_paths_of_clips_only_affect_their_own_rows(
    photos, tmp_path, monkeypatch
):
    write_clips(photos, tmp_path / "clips")
    monkeypatch.chdir(tmp_path)
    paths = ["clips/event.mp4", "clips/none.mp4", "clips", "", None, "wrong://host/a.mp4"]
    paths += ["x" * 300, "a\0.mp4"]
    rows = LocalDataset(pa.table({"path": paths, "start_s": [1] * 8, "end_s": [2.5] * 8}))
    span, *others = nextscale.score_clips(rows, ["clarity"]).rows.to_pylist()
    assert (span["duration_s"], span["error"]) == (1.5, None)
    assert all(row["error"] for row in others)


def test_later_stages_remove_the_same_bars_as_the_scores(photos):
    padded = ImageOps.pad(Image.open(photos / "coffee.png").convert("RGB"), (600, 600))
    padded.save(file := io.BytesIO(), "PNG")
    rows = LocalDataset(pa.table({"bytes": [file.getvalue()], "text": ["A cup."], "image": [7]}))
    rows = nextscale.score_images(nextscale.add_ids(rows, "image"), ["clarity"], crop_bars=True)
    [row] = nextscale.build_image_documents(rows, CODES, crop_bars=True).rows.to_pylist()
    assert row["sample_id"] == sample_id("data", "7")
    assert row["segments"][1]["width"] > 1.2 * row["segments"][1]["height"]

    # These calls would restore the bars.
    with pytest.raises(ConfigError, match="pass crop_bars=True as to the earlier stage"):
        nextscale.score_images(rows, ["colour"])
    with pytest.raises(ConfigError, match="pass crop_bars=True as to the earlier stage"):
        nextscale.build_image_documents(rows, CODES)


def test_tokens_are_not_taken_for_documents():
    with pytest.raises(ConfigError, match=r"the column `segments` has .*: call each stage once"):
        nextscale.extract_codes(LocalDataset(tokenize(["a"])), CODES)


def test_a_caption_that_fails_a_check_fails_its_row(photos):
    image = (photos / "rocket.jpg").read_bytes()
    rows = LocalDataset(pa.table({"bytes": [image]}))
    with chat_server(lambda _: (200, completion("I'm sorry, but I cannot help with that."))) as url:
        settings = {"engine": "openai", "base_url": url, "model": MODEL}
        [row] = nextscale.recaption_images(rows, settings).rows.to_pylist()
    assert (row["error"]["type"], row["checks"]) == ("bad_caption", ["refusal"])


def test_operators_share_their_encoder(photos, model, monkeypatch):
    calls = []
    encode = ImageFeatures.__call__
    monkeypatch.setattr(ImageFeatures, "__call__", lambda *args: calls.append(1) or encode(*args))
    rows = pa.table({"bytes": [(photos / "rocket.jpg").read_bytes()], "caption": ["A rocket."]})
    rows = nextscale.score_images(
        LocalDataset(rows), ["similarity", "image_embedding"], encoder=model
    ).rows
    assert len(calls) == 1
    assert rows.column_names[-4:] == [
        "caption_similarity",
        "caption_generality",
        "embedding",
        "error",
    ]


SERVER = {"engine": "openai", "base_url": "http://127.0.0.1:9/v1", "model": "m", "wait_s": 0}
IMAGES = {"bytes": [b""], "sample_id": ["a"], "text": ["A cat."]}
DOCUMENTS = {"doc_id": ["a"], "task": ["t2i"], "source": ["a"], "segments": [b"pickled"]}
LATENT = nextscale.ExtractCodes(tokenizer={"use": "latent", "bits": 7})


@pytest.mark.parametrize(
    ("columns", "stage", "arguments", "message"),
    [
        (
            {"photo": [b""]},
            "score_images",
            [["clarity"]],
            "no column `bytes`: set `column` to one of photo$",
        ),
        ({"bytes": ["a.jpg"]}, "score_images", [["clarity"]], "`bytes` is string: pass files"),
        (
            {"bytes": [b""]},
            "score_images",
            [["similarity"]],
            "no column `caption`, only bytes: ",
        ),
        (
            IMAGES | {"error": ["none"]},
            "score_images",
            [["clarity"]],
            "`error` has strings, expected structs of message, stage, type",
        ),
        ({"path": [b""]}, "score_clips", [["clarity"]], "`path` is binary: pass the paths or URLs"),
        (
            {"path": ["a"], "end_s": ["0:01"]},
            "select_frames",
            [CODES],
            "`end_s` has strings, expected numbers",
        ),
        ({"path": ["a"]}, "select_frames", [CODES, {"every": 1}], "did you mean `every_s`"),
        ({"path": ["a"]}, "select_frames", [CODES, {"pool": {}}], "`frames.pool` is for recipes"),
        (IMAGES, "build_image_documents", [CODES, {"text": ["{n}"]}], "no column `n`"),
        (IMAGES | {"text": [1]}, "build_image_documents", [CODES], "`text` is int64: pass texts"),
        (IMAGES, "filter_rows", ["aesthetic > 3"], "no column `aesthetic`"),
        (IMAGES, "filter_rows", ["text >"], "is invalid SQL"),
        (IMAGES, "filter_rows", ["text"], "expected a condition"),
        (IMAGES, "recaption_images", [{"model": "m"}], 'add engine="openai"'),
        (DOCUMENTS, "extract_codes", [CODES], "`segments` has bytes, .*: call each stage once"),
        (IMAGES, "add_ids", [], "no column `path`"),
        (IMAGES, "resample", [{"share": 0.5}], "no column `topic`"),
        (IMAGES, "resample", [{"target": {"a": 1}, "max_repeats": 2}], "only recipes repeat rows"),
        (IMAGES, "recaption_images", [SERVER], "fails a test request"),
        (IMAGES, "recaption_images", [SERVER | {"ask": False}], "`ask: false`"),
        ({"path": ["a"]}, "recaption_clips", [{"engine": "given"}], "no column `caption`"),
        (
            IMAGES | {"sample_id": [1]},
            "build_image_documents",
            [CODES],
            "`sample_id` has numbers, expected strings",
        ),
        (
            {"bytes": [b""], "text": [""]},
            "build_image_documents",
            [CODES],
            "call `nextscale.add_ids`",
        ),
        (IMAGES, "build_clip_documents", [], "call `nextscale.recaption_clips`"),
        (IMAGES, "extract_codes", [CODES], "call `nextscale.build_image_documents`"),
        (IMAGES, "extract_codes", [LATENT], "needs a calibration"),
        (IMAGES, "write_packs", ["packs", CODES], "call `nextscale.extract_codes`"),
    ],
)
def test_a_mistake_gets_one_line_before_any_work(columns, stage, arguments, message, monkeypatch):
    monkeypatch.delattr(LocalDataset, "map_batches")
    with pytest.raises(ConfigError, match=message) as raised:
        getattr(nextscale, stage)(LocalDataset(pa.table(columns)), *arguments)
    assert "\n" not in str(raised.value)


@pytest.mark.usefixtures("ray_session")
def test_resampling_keeps_failed_rows_and_does_not_depend_on_the_blocks():
    topics = ["dog"] * 60 + ["cat"] * 10 + [None] * 3 + ["dog"] * 2
    errors = [None] * 73 + [{"stage": "probe", "type": "a", "message": "b"}] * 2
    ids = [sample_id("data", str(number)) for number in range(75)]
    table = pa.table({"sample_id": ids, "topic": topics, "error": pa.array(errors, ERROR_TYPE)})

    results = []
    for dataset in (ray.data.from_arrow(table), ray.data.from_arrow([table[40:], table[:40]])):
        rows = nextscale.resample(dataset, {"share": 0.5}, materialize=False).take_all()
        results.append({row["sample_id"] for row in rows})
        # Half of the 70 rows with a topic stay: all 10 cats, and 25 dogs besides the 2 failed ones.
        assert Counter(row["topic"] for row in rows) == {"dog": 27, "cat": 10, None: 3}
    assert results[0] == results[1]


def tokenize(ids, texts=None):
    """Return the tokens of small images with these ids."""
    Image.new("RGB", (64, 64), "red").save(file := io.BytesIO(), "PNG")
    texts = texts or ["A red square."] * len(ids)
    rows = pa.table({"sample_id": ids, "text": texts, "bytes": [file.getvalue()] * len(ids)})
    documents = nextscale.build_image_documents(LocalDataset(rows), CODES)
    return nextscale.extract_codes(documents, CODES).rows


@pytest.mark.usefixtures("ray_session")
def test_write_packs_counts_all_rows_that_it_leaves_out(tmp_path):
    long_text = [" ".join(f"Word {number}." for number in range(300))]
    blocks = [
        tokenize(ids) for ids in (["a", "b", "a"], ["b", "c"], ["b", "c"], ["c"], [None, "d"])
    ]
    blocks.append(tokenize(["e"], long_text))
    settings = {"packing": {"tokens_per_pack": 512}}
    written = nextscale.write_packs(ray.data.from_arrow(blocks), tmp_path, CODES, settings)
    assert written.num_rows == 11
    assert written.left_out == {"repeated_id": 5, "documents/no_id": 1, "over_token_cap": 1}
    packs = nextscale.open_packs(written.path)
    ids = [document.doc_id for pack in range(packs.num_packs) for document in packs[pack].documents]
    assert len(ids) == len(set(ids)) == 4

    # A second call replaces the packs, and SQL sees only the new ones.
    written = nextscale.write_packs(ray.data.from_arrow(blocks[3]), tmp_path, CODES, settings)
    assert (written.num_packs, written.left_out) == (1, {})
    assert nextscale.connect(tmp_path).sql("SELECT count(*) FROM tokens").fetchall() == [(1,)]


@pytest.mark.usefixtures("ray_session")
@pytest.mark.parametrize("raises_original", [True, False])
def test_write_packs_refuses_other_codes_only_failed_rows_and_the_folder_of_a_recipe(
    tmp_path, raises_original
):
    def write(rows, codes=CODES):
        dataset = ray.data.from_arrow(rows)
        dataset.context.raise_original_map_exception = raises_original  # Ray's default is False.
        with pytest.raises(ConfigError) as raised:
            nextscale.write_packs(dataset, tmp_path, codes)
        [line] = str(raised.value).splitlines()
        return line

    rows = tokenize(["a"])
    assert "pass the same `codes`" in write(rows, replace(CODES, seed=1))
    assert "no row without an error (1 caption/no_caption" in write(tokenize(["a"], [""]))
    (tmp_path / "samples/mine").mkdir(parents=True)
    assert "belongs to a recipe" in write(rows)


@dataclass(frozen=True)
class CountsLoads(Operator):
    reads: ClassVar = ("image",)
    writes: ClassVar = pa.schema([("model", pa.string())])
    version: ClassVar = 1

    def __call__(self, batch):
        # A `cached_property` has a lock, with which this class could not travel by value.
        name = vars(self).setdefault("model", f"{os.getpid()} {os.urandom(4).hex()}")
        return batch.append_column("model", [[name] * len(batch)])


@pytest.mark.integration
@pytest.mark.usefixtures("ray_session")
@pytest.mark.parametrize("options", [{"max_calls": 0}, {"num_gpus": 1}])
def test_score_images_marks_bad_rows_and_loads_a_model_once_per_process(photos, options):
    files = [(photos / "rocket.jpg").read_bytes()] * 10 + [b"<html>", None]
    # The input has a column `width` with a dummy value, which the real width must replace.
    items = [{"image": {"bytes": file}, "caption": "A rocket.", "width": "?"} for file in files]
    operators = [CountsLoads()]
    dataset = ray.data.from_items(items, override_num_blocks=12)
    scored = nextscale.score_images(dataset, operators, "image", batch_rows=1, **options)
    rows = scored.take_all()
    # The HTML file and the missing file are not images.
    assert sorted(row["error"]["stage"] for row in rows if row["error"]) == ["probe"] * 2

    # The valid rows get the photo's width of 640 pixels, and keep their other columns.
    valid_rows = [row for row in rows if not row["error"]]
    assert {(row["width"], row["caption"]) for row in valid_rows} == {(640, "A rocket.")}
    assert all(row["image"]["bytes"] == files[0] and "bytes" not in row for row in valid_rows)

    models = {row["model"] for row in rows}
    # A model's name is a process id and a random number, so each process has loaded one model.
    assert len(models) == len({name.split()[0] for name in models})


@pytest.mark.usefixtures("ray_session")
def test_score_texts_adds_columns_and_missing_inputs_are_reported():
    dataset = ray.data.from_items([{"body": "The boats came home with the tide."}, {"body": None}])
    rows = nextscale.score_texts(dataset, ["language"], "body").take_all()
    # The sentence has 7 words. The row without a text gets nulls.
    assert {(row["language"], row["num_words"]) for row in rows} == {("en", 7), (None, None)}

    # The dataset has no images, so image operators are rejected.
    with pytest.raises(nextscale.ConfigError, match=r"`bytes`.*`column`"):
        nextscale.score_images(dataset, ["clarity"])
    with pytest.raises(nextscale.ConfigError, match="reads `image`"):
        nextscale.score_texts(dataset, ["clarity"], "body")
