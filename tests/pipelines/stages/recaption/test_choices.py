"""Images with several captions, from their sources to the packs."""

import io
import json
import shutil
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

import nextscale
from nextscale.infra.schema import DOCUMENTS, TEXT_CHOICES
from nextscale.infra.store.part_files import PARQUET_SUFFIXES
from nextscale.pipelines.engine.row_inputs import content_digests
from nextscale.tests.chat_server import chat_server, completion
from nextscale.tokenize_offline import codes
from nextscale.tools.commands.cli import main
from tests.pipelines.projects import command, save_rows, select
from tests.pipelines.stages.recaption.example_captions import JUDGE, packed_texts

TAGS, SHORT, LONG = CAPTIONS = (
    "cat, tabby, green eyes",
    "A tabby cat sleeps.",
    "A tabby cat with green eyes lies on a red sofa and looks past the camera.",
)
pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("without_summaries")]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()


def jpeg(seed):
    cells = np.random.default_rng(seed).integers(40, 200, (6, 6, 3), np.uint8)
    file = io.BytesIO()
    Image.fromarray(cells).resize((64, 64)).save(file, "jpeg")
    return file.getvalue()


def save(name, content):
    """Write an image with a sidecar."""
    path = Path("data", name)
    path.with_suffix(".jpg").write_bytes(jpeg([*name.encode()]))
    path.write_text("\n".join(content) if path.suffix == ".txt" else json.dumps(content))


def write_recipe(source=(), rules=(), **sections):
    source = {"caption_lines": "separate"} | dict(source)
    recipe = {
        "dataset": "cats",
        "workspace": "workspace",
        "sources": [{"name": "mine", "kind": "folder", "path": "data", **source}],
        "scores": [{"name": "hashes", "operators": ["perceptual_hash"]}],
        "duplicates": {"perceptual": None},
        "decide": {"rules": [*rules, {"name": "copy", "keep": "NOT exact_duplicate"}]},
        "captions": {"rules": [{"name": "bad_caption", "keep": "len(checks) = 0"}]},
        "documents": {"level": 64},
        "tokenizer": {"use": "nextscale"},
        "tokenize": {"operator": {"level": 64}},
        "pack": {"packing": {"tokens_per_pack": 256}, "repeats": 6},
    }
    Path("cats.yaml").write_text(json.dumps(recipe | sections))


def curate():
    """Return the captions of each document with their weights."""
    assert main(["curate", "cats.yaml"]) == 0
    rows = nextscale.connect(nextscale.load_recipe("cats.yaml")).sql(
        "SELECT coalesce(table_row, key), segments[1] "
        "FROM documents JOIN samples ON sample_id = sample_ids[1]"
    )
    return {
        key: {c["text"]: round(c["weight"], 3) for c in s["choices"] or [s | {"weight": 1}]}
        for key, s in rows.fetchall()
    }


def test_documents_have_the_usable_captions_of_all_layouts(capsys):
    save("lines.txt", CAPTIONS)
    save("paragraphs.txt", [SHORT, "", LONG])
    save("bare.json", CAPTIONS[:2])
    save(
        "weights.json", {"text": [{"text": TAGS, "weight": 3}, {"text": LONG, "weight": 0}, SHORT]}
    )
    save("labels.json", {"caption": SHORT, "tags": [SHORT, "cute"]})
    save("bad_first.txt", ["OLYMPUS DIGITAL CAMERA", SHORT, LONG, "Buy this cat today."])
    save("all_bad.json", ["IMG_0001.jpg", "IMG_0002.jpg"])
    Path("data/rows.jpg").write_bytes(jpeg(0))
    rows = [f'rows.jpg,"{caption}",{weight}' for weight, caption in enumerate(CAPTIONS, 1)]
    Path("data/metadata.csv").write_text("\n".join(["file_name,text,weight", *rows]))
    rules = {"bad_caption": "len(checks) = 0", "advert": "text NOT LIKE 'Buy%'", "key": "key > ''"}
    write_recipe(captions={"rules": [{"name": k, "keep": v} for k, v in rules.items()]})

    # Each document maps its captions to their weights. all_bad.jpg gets no document.
    assert curate() == {
        "lines.jpg": dict.fromkeys(CAPTIONS, 0.333),
        "paragraphs.jpg": {SHORT: 0.5, LONG: 0.5},
        "bare.jpg": {TAGS: 0.5, SHORT: 0.5},
        "weights.jpg": {TAGS: 0.75, SHORT: 0.25},
        "labels.jpg": {SHORT: 1},
        # Rules reject two of the four captions, and the others keep their weights.
        "bad_first.jpg": {SHORT: 0.25, LONG: 0.25},
        # The table has the weights 1, 2 and 3.
        "rows.jpg": {TAGS: 0.167, SHORT: 0.333, LONG: 0.5},
    }

    # `explain` shows a rejected caption with its origin, its weight and the failed check.
    assert main(["explain", "cats.yaml", "bad_first.jpg"]) == 0
    assert "(given, weight 0.25, camera) OLYMPUS" in capsys.readouterr().out

    # With this option of the source, the three lines are a single caption.
    write_recipe({"caption_lines": "together"})
    documents = curate()
    assert documents["lines.jpg"] == {"\n".join(CAPTIONS): 1}
    assert documents["paragraphs.jpg"] == {f"{SHORT}\n\n{LONG}": 1}


def test_styles_of_a_model_join_the_given_captions():
    save("a.txt", [TAGS, SHORT])
    styles = [{"name": "given"}, {"name": "long", "prompt": "Describe it.", "weight": 3}]
    with chat_server(lambda body: (200, completion(LONG))) as url:
        model = {"engine": "openai", "base_url": url, "model": "seer"}
        write_recipe(captions={"operator": model | {"styles": styles, "per_image": 2}})
        # The styles have the weights 1 and 3, and the two given captions share theirs.
        assert curate() == {"a.jpg": {TAGS: 0.125, SHORT: 0.125, LONG: 0.75}}


def test_repeated_rows_share_their_captions_and_are_forgotten_together():
    captions = [*CAPTIONS, "A dog, which a rule rejects.", "Another image of a cat."]
    # Rows 0 to 3 have the same image, and row 4 has another one.
    table = pa.table({"image": [jpeg(1)] * 4 + [jpeg(2)], "caption": captions})
    pq.write_table(table, "data/train.parquet")
    write_recipe({"kind": "parquet"}, [{"name": "dog", "keep": "caption NOT LIKE '%dog%'"}])
    documents = curate()
    assert documents.pop("train.parquet#4") == {captions[4]: 1}

    # The repeated image has one document, with all captions that no other rule rejects.
    [(key, choices)] = documents.items()
    assert choices == dict.fromkeys(CAPTIONS, 0.333)

    # Forget a row of the first image other than the row that represents it.
    other_row = next(f"train.parquet#{row}" for row in range(3) if not key.endswith(str(row)))
    assert (
        main(["forget", "cats.yaml", "--where", f"table_row = '{other_row}'", "--yes", "--verify"])
        == 0
    )
    # All three captions of the forgotten image contain the word "tabby".
    paths = [path for path in Path("workspace").rglob("*") if path.suffix in PARQUET_SUFFIXES]
    for path in paths:
        assert "tabby" not in str(pq.read_table(path).to_pylist()), path
    assert curate() == {"train.parquet#4": {captions[4]: 1}}


def test_rows_with_ids_share_captions_unless_a_template_reads_their_fields():
    captions = [TAGS, SHORT, LONG, LONG, None]
    table = pa.table({"id": range(5), "image": [jpeg(1)] * 5, "caption": captions})
    pq.write_table(table, "data/train.parquet")
    source = {"kind": "parquet", "key_column": "id"}
    write_recipe(source)
    assert list(curate().values()) == [{TAGS: 0.25, SHORT: 0.25, LONG: 0.5}]

    # A template must not combine a caption with the fields of another row.
    write_recipe(source, documents={"level": 64, "text": ["{metadata.id}: {text}"]})
    [(key, choices)] = curate().items()
    assert choices == {f"{key[-1]}: {captions[int(key[-1])]}": 1}


def test_repeats_epochs_and_appended_packs_use_all_captions_with_one_encoding(monkeypatch):
    encoded = []
    encode = codes.encode_features
    # The second argument of `encode_features` lists the images.
    monkeypatch.setattr(codes, "encode_features", lambda *a: encoded.extend(a[1]) or encode(*a))
    save("a.txt", CAPTIONS)
    pack = {
        "packing": {"tokens_per_pack": 256},
        "repeats": 6,
        "drop_captions": 0.3,
        "mode": "append",
    }
    write_recipe(pack=pack)
    assert main(["pack", "cats.yaml"]) == 0
    # The six repeats use each of the three captions twice.
    assert packed_texts("cats-64") == [dict.fromkeys(CAPTIONS, 2)]
    assert main(["packs", "verify", "cats.yaml"]) == 0

    # The repeats of an appended image follow its weights of 2 and 1.
    save("b.json", {"caption": [{"text": SHORT, "weight": 2}, TAGS]})
    assert main(["pack", "cats.yaml"]) == 0
    assert packed_texts("cats-64") == [{SHORT: 4, TAGS: 2}, dict.fromkeys(CAPTIONS, 2)]

    # The three epochs of a mixture also follow the weights.
    component = {"name": "cats", "recipe": "cats.yaml", "share": 1, "max_epochs": 3, "chat": True}
    mixture = {
        "kind": "mixture",
        "name": "mixed",
        "workspace": "workspace",
        "components": [component],
    }
    Path("mixed.yaml").write_text(json.dumps(mixture | {"packing": pack["packing"]}))
    assert main(["pack", "mixed.yaml"]) == 0
    chat = "<|im_start|>user\n{}<|im_end|>\n<|im_start|>assistant\n<|im_end|>\n".format
    assert packed_texts("mixed") == [
        {chat(SHORT): 2, chat(TAGS): 1},
        dict.fromkeys(map(chat, CAPTIONS), 1),
    ]
    # Each of the two images was encoded only once.
    assert len(encoded) == 2


def test_empty_choices_do_not_change_the_digests_of_older_files():
    segments = [[{"kind": "text", "text": SHORT}], None]
    type_ = DOCUMENTS.field("segments").type
    # Older files lack the column `choices`, and the last two fields of their segments.
    old_fields = [item for item in type_.value_type if item.name not in ("choices", "source_file")]
    old_type = pa.list_(pa.struct(old_fields))
    rows = pa.table({"segments": pa.array(segments, type_), "choices": pa.nulls(2, TEXT_CHOICES)})
    old_digests = content_digests(
        pa.table({"segments": pa.array(segments, old_type)}), ["segments"]
    )
    assert content_digests(rows, rows.column_names) == old_digests


@pytest.mark.nightly
def test_each_caption_is_judged_by_its_own_similarity(photos, siglip2):
    Path("data/cat.png").write_bytes((photos / "chelsea.png").read_bytes())
    captions = [SHORT, "A red sports car on a motorway.", "A close-up of a cat's face."]
    Path("data/cat.json").write_text(json.dumps(captions))
    scores = [{"name": "models", "operators": ["similarity"]}]
    rule = {"name": "wrong_caption", "keep": "caption_similarity > $caption_threshold"}
    write_recipe(rules=[rule], scores=scores, encoder={"model": siglip2})
    assert curate() == {"cat.png": {captions[0]: 0.5, captions[2]: 0.5}}

    Path("data/cat.json").write_text(json.dumps(captions[1:]))
    assert curate() == {"cat.png": {captions[2]: 1}}


def test_an_image_stays_if_one_caption_passes_all_rules():
    advert, dog = "Buy this cat today.", "A dog sleeps."
    save("bad_first.json", [advert, SHORT, dog, LONG])
    save("one_good.json", [dog, SHORT])
    save("each_fails_one.json", [advert, dog])
    save("unused.json", {"text": [advert, {"text": SHORT, "weight": 0}]})
    save("kept.json", [advert, SHORT])
    Path("overrides.csv").write_text("kept.jpg,keep")
    # The first rule applies before the scores, and the second one after them.
    rules = [
        {"name": "advert", "keep": "caption NOT LIKE 'Buy%'"},
        {"name": "dog", "keep": "caption NOT LIKE '%dog%' AND width > 0"},
    ]
    write_recipe(rules=rules, overrides="overrides.csv")
    assert curate() == {
        "bad_first.jpg": {SHORT: 0.5, LONG: 0.5},
        "one_good.jpg": {SHORT: 1},
        "kept.jpg": {advert: 0.5, SHORT: 0.5},
    }
    assert select("SELECT key, reason FROM results WHERE status <> 'kept'") == [
        ("each_fails_one.jpg", "advert"),
        ("unused.jpg", "advert"),
    ]
    assert select("SELECT caption FROM results WHERE key = 'one_good.jpg'") == [SHORT]


def test_a_score_that_only_the_first_caption_has_leaves_out_the_others():
    save("a.json", ["Many colours.", "Buy cheap watches."])
    scores = [{"name": "judge", "operators": [JUDGE]}]
    write_recipe(rules=[{"name": "fits", "keep": "fit > 0.5"}], scores=scores)
    assert curate() == {"a.jpg": {"Many colours.": 1}}


@pytest.mark.parametrize("own", [SHORT, None])
def test_with_a_model_no_copy_passes_on_a_caption_that_was_not_judged(own):
    Path("data/0.jpg").write_bytes(jpeg(0))
    rows = [{"caption": own, "similarity": 0.3}, {"caption": "Click here.", "similarity": 0.01}]
    save_rows("data/0.jsonl", [{"image": "0.jpg"} | row for row in rows])
    similarity = "(metadata->>'similarity')::FLOAT"
    with chat_server(lambda body: (200, completion(LONG))) as url:
        model = {"engine": "openai", "base_url": url, "model": "seer"}
        write_recipe(
            {"kind": "jsonl"},
            duplicates={"perceptual": None, "prefer": [similarity]},
            captions={"keep_given_if": f"{similarity} > 0.1", "operator": model},
        )
        assert list(curate().values()) == [{own or LONG: 1}]


def test_a_model_only_describes_the_images_whose_captions_all_fail_the_condition():
    advert = "Buy this cat today."
    save("bad_first.json", [advert, SHORT])
    save("bad_last.json", [SHORT, advert])
    save("all_bad.json", [advert, "Buy a dog."])
    with chat_server(lambda body: (200, completion(LONG))) as url:
        model = {"engine": "openai", "base_url": url, "model": "seer"}
        write_recipe(captions={"keep_given_if": "caption NOT LIKE 'Buy%'", "operator": model})
        assert curate() == {
            "bad_first.jpg": {SHORT: 1},
            "bad_last.jpg": {SHORT: 1},
            "all_bad.jpg": {LONG: 1},
        }


def test_a_takedown_finds_an_answer_that_no_table_has():
    save("a.txt", [SHORT])
    with chat_server(lambda body: (200, completion(LONG))) as url:
        write_recipe(captions={"operator": {"engine": "openai", "base_url": url, "model": "seer"}})
        curate()
    texts = select("SELECT origin, text FROM texts")
    assert texts == [("generated", LONG), ("given", SHORT)]

    # This is the state of a run that was killed after the model had answered.
    for table in ("captions", "caption_decisions", "documents"):
        shutil.rmtree(f"workspace/{table}", ignore_errors=True)
    command("forget", "cats.yaml", "--where", "caption LIKE '%red sofa%'", "--yes", "--verify")
    assert not list(Path("workspace/answers").iterdir())
