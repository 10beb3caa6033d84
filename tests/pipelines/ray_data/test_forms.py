"""The stages take what Ray's readers return, and survive its default batch format."""

import io
import json
import tarfile
from pathlib import Path

import datasets
import numpy as np
import pyarrow as pa
import pytest
import ray
from PIL import Image
from ray.data.block import BlockAccessor

import nextscale
from tests.chat_server import MODEL, chat_server, completion
from tests.pipelines.projects import save_image
from tests.pipelines.ray_data.chains import LocalDataset, describe, tokens_of, write_clips

CODES = nextscale.ExtractCodes(level=64, precision="fp32", batch_rows=1)
NAMES = ("0.png", "1.jpg", "2.png")
CAPTIONS = [f"Colours of the café with the number {number}." for number in range(3)]


@pytest.fixture
def files(tmp_path, monkeypatch):
    """Three images of different sizes, as files, in a tar and in a Parquet file."""
    monkeypatch.chdir(tmp_path)
    with tarfile.open("0.tar", "w") as tar:
        for number, name in enumerate(NAMES):
            save_image(f"pool/{name}", number, 64 + 8 * number, f"<image> {CAPTIONS[number]}")
            Path(f"pool/{number}.json").write_text(json.dumps({"number": number}))
            for member in (name, f"{number}.txt", f"{number}.json"):
                tar.add(f"pool/{member}", member)
    return [Path("pool", name).read_bytes() for name in NAMES]


def add_caption(row):
    return row | {"caption": CAPTIONS[int(Path(row["path"]).stem)]}


def from_huggingface(files, *, has_bytes):
    paths = [str(Path("pool", name).resolve()) for name in NAMES]
    images = [
        {"bytes": file if has_bytes else None, "path": p}
        for file, p in zip(files, paths, strict=True)
    ]
    features = datasets.Features({"image": datasets.Image(), "text": datasets.Value("string")})
    rows = datasets.Dataset.from_dict({"image": images, "text": CAPTIONS}, features)
    return nextscale.add_ids(ray.data.from_huggingface(rows), key="image")


def read_parquet(files):
    pa.parquet.write_table(pa.table({"bytes": files, "TEXT": CAPTIONS}), "0.parquet")
    return nextscale.add_ids(ray.data.read_parquet(str(Path("0.parquet").resolve())), key="TEXT")


def read_tar(**options):
    if not options:  # Ray's own decoder cannot read a shard with several extensions of images.
        with tarfile.open("0.tar", "w") as tar:
            for number, name in enumerate(NAMES):
                tar.add(f"pool/{name}", f"{number}.jpg")
                tar.add(f"pool/{number}.txt", f"{number}.txt")
    return nextscale.add_ids(ray.data.read_webdataset(str(Path("0.tar").resolve()), **options))


def read_images():
    paths = [str(Path("pool", name).resolve()) for name in NAMES]
    return nextscale.add_ids(ray.data.read_images(paths, include_paths=True).map(add_caption))


READERS = {
    "webdataset": lambda files: read_tar(),
    "webdataset without decoder": lambda files: read_tar(decoder=None),
    "images": lambda files: read_images(),
    "parquet": read_parquet,
    "huggingface": lambda files: from_huggingface(files, has_bytes=True),
    "imagefolder": lambda files: from_huggingface(files, has_bytes=False),
}


@pytest.mark.integration
@pytest.mark.usefixtures("ray_session")
@pytest.mark.parametrize("reader", READERS)
def test_each_reader_gives_the_same_documents(files, reader):
    def contents(rows):
        return sorted((row["segments"][0]["text"], row["segments"][1]["image"]) for row in rows)

    plain = nextscale.add_ids(LocalDataset(pa.table({"bytes": files, "text": CAPTIONS})), "text")
    expected = contents(nextscale.build_image_documents(plain, CODES).rows.to_pylist())
    rows = nextscale.score_images(READERS[reader](files), ["clarity"])
    rows = nextscale.build_image_documents(rows, CODES).take_all()
    assert len({row["doc_id"] for row in rows}) == 3
    assert contents(rows) == expected


def test_unusable_images_and_captions_only_fail_their_rows(files):
    images = [{"bytes": None, "path": path} for path in ("pool/0.png", "none.png", "pool", None)]
    images += [{"bytes": files[0], "path": None}] * 2
    captions = [*[b"Some colours."] * 4, b"\x81\x8d\x90", "Lost \ufffd here.".encode()]
    rows = pa.table({"image": images, "txt": captions, "sample_id": list("abcdef")})
    errors = nextscale.build_image_documents(LocalDataset(rows), CODES).rows["error"].to_pylist()
    types = [error and error["type"] for error in errors]
    assert types == [None, "missing_file", "missing_file", "empty", "bad_text", "bad_text"]


def test_decoded_pixels_are_read_or_fail_their_row_if_they_are_ambiguous():
    grey = np.full((1, 64, 80), 99, np.uint8)  # Ray adds this axis next to colour images.
    four = [np.full((64, 64, 4), value, np.uint8) for value in (255, 0)]
    rows = BlockAccessor.batch_to_block({"image": [grey, *four]})
    scored = nextscale.score_images(LocalDataset(rows), ["clarity"]).rows
    assert scored["width"].to_pylist() == [80, 64, None]
    assert "may be CMYK" in scored["error"][2]["message"].as_py()


@pytest.mark.integration
@pytest.mark.usefixtures("ray_session")
@pytest.mark.parametrize("last_file", [None, b"<html>"])
def test_several_steps_of_the_user_may_follow_each_other(files, last_file):
    table = pa.table({"path": list("abc"), "bytes": [*files[:2], last_file or files[2]]})
    table = table.append_column("text", [CAPTIONS])
    rows = nextscale.add_ids(ray.data.from_arrow([table[:2], table[2:]]))
    rows = nextscale.score_images(rows, ["perceptual_hash"], batch_rows=2).materialize()
    rows = rows.map_batches(lambda batch: batch).map_batches(lambda batch: batch).materialize()
    documents = nextscale.build_image_documents(rows, CODES).take_all()
    assert sum(not row["error"] for row in documents) == (2 if last_file else 3)


def through_numpy(dataset):
    """Return a dataset after a plain `map_batches` of the user, whose batches have 2 rows."""
    rows = dataset.rows
    batches = [BlockAccessor.for_block(rows[start : start + 2]) for start in range(0, len(rows), 2)]
    builder = BlockAccessor.for_block(rows).builder()
    for batch in batches:
        builder.add_block(BlockAccessor.batch_to_block(batch.to_numpy()))
    return LocalDataset(builder.build())


def assert_same_tokens(chain, rows):
    """Check that a chain gives the same rows if each stage is followed by a trip through NumPy."""
    direct = converted = LocalDataset(rows)
    for stage in chain:
        direct = stage(direct)
        converted = stage(through_numpy(converted))
    names = ["doc_id", "segments", "num_tokens", "error"]
    assert converted.rows.select(names).to_pylist() == direct.rows.select(names).to_pylist()
    assert 0 < direct.rows["error"].null_count < len(rows)
    return converted


@pytest.mark.integration
def test_the_columns_of_images_survive_numpy_with_a_failed_row(files):
    operators = ["perceptual_hash", "md5", "clarity", "colour", "borders", "compression", "defects"]
    operators += ["detail", "screen", "signature", "image_embedding", "topics", "aesthetics"]
    rows = pa.table({"path": list("abcde"), "bytes": [*files[:2], files[2], b"<html>", files[0]]})
    with chat_server(describe) as url:
        styles = [{"name": name, "prompt": f"Be {name}."} for name in ("brief", "exact")]
        server = {"engine": "openai", "base_url": url, "model": MODEL, "styles": styles}
        chain = [
            nextscale.add_ids,
            lambda rows: nextscale.score_images(rows, operators),
            lambda rows: nextscale.filter_rows(rows, "width < 80 AND clarity >= 0"),
            lambda rows: nextscale.recaption_images(rows, server, per_image=2),
            lambda rows: nextscale.build_image_documents(rows, CODES, text=["{text} {width}"]),
            lambda rows: nextscale.extract_codes(rows, CODES),
        ]
        result = assert_same_tokens(chain, rows).rows
    assert result["path"].to_pylist() == list("abde")
    assert result["phash"][0] == result["phash"][3] != result["phash"][1]


@pytest.mark.integration
def test_the_columns_of_clips_survive_numpy_with_a_failed_row(photos, tmp_path):
    write_clips(photos, tmp_path / "clips")
    paths = [str(tmp_path / f"clips/{name}.mp4") for name in ("event", "broken", "event")]
    with chat_server(describe) as url:
        chain = [
            nextscale.add_ids,
            lambda rows: nextscale.score_clips(rows, ["clip_hash", "moving_area", "logo"]),
            lambda rows: nextscale.select_frames(rows, CODES, every_s=1, flow={"short_side": 128}),
            lambda rows: nextscale.recaption_clips(
                rows, engine="openai", base_url=url, model=MODEL
            ),
            nextscale.build_clip_documents,
            lambda rows: nextscale.extract_codes(rows, CODES),
        ]
        assert_same_tokens(chain, pa.table({"path": paths, "caption": ["A face flies by."] * 3}))


@pytest.mark.integration
@pytest.mark.usefixtures("ray_session")
def test_write_packs_reports_the_origins_of_texts_after_a_users_own_steps(files, caplog):
    def cut_all_but_one(request):
        is_cut = "number 0" not in json.dumps(request)
        answer = completion("Soft patches of colour fill a square.")
        return 200, answer.replace(b'"stop"', b'"length"') if is_cut else answer

    def own_step(rows):
        return rows.map_batches(
            lambda batch: batch | {"is_large": batch["width"] > 70}, batch_size=2
        )

    Image.new("RGB", (64, 64)).save(black := io.BytesIO(), "PNG")
    images = [*files, black.getvalue(), b"<html>"]
    table = pa.table({"path": list("abcde"), "bytes": images, "caption": [*CAPTIONS, None, None]})
    with chat_server(cut_all_but_one) as url:
        rows = nextscale.score_images(
            nextscale.add_ids(ray.data.from_arrow(table)), ["perceptual_hash"]
        )
        server = {"engine": "openai", "base_url": url, "model": MODEL}
        rows = nextscale.recaption_images(own_step(rows), **server, prompt="Use {caption|nothing}")
        rows = nextscale.build_image_documents(own_step(rows), CODES)
        rows = nextscale.extract_codes(own_step(rows), CODES)
        written = nextscale.write_packs(own_step(rows), Path("workspace").resolve(), CODES)

    assert written.left_out == {"caption/bad_caption": 1, "probe/unknown_format": 1}
    assert (written.texts, written.failed_checks) == ({"given": 2, "openai": 1}, {"truncated": 3})
    assert "`truncated`" in caplog.text
    assert len(tokens_of(written.path)) == 3
