"""Datasets of edited images, with a few rows in exactly the layout in which they are published."""

import io
import json

import numpy as np
import pytest
from PIL import Image

from nextscale.infra.image.pixels import decode
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.edits.columns import PRESETS, PairColumns
from nextscale.pipelines.edits.layout import edit_columns
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.sources.archives import split_archives
from nextscale.pipelines.sources.index import index_phase
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.source import Source, find_modality
from nextscale.tools.init.layouts.detect import detect_layout
from nextscale.tools.init.layouts.survey import Survey
from tests.pipelines.sources.source_files import (
    IMAGE_A,
    IMAGE_B,
    IMAGE_C,
    IMAGE_D,
    jsonl,
    parquet,
    tar,
)


def array(*rows):
    return json.dumps(rows).encode()


def hf(data):
    return {"bytes": data, "path": "0.png"}


def chat(text, *images):
    human = {"from": "human", "value": "<image>\n" * (len(images) - 1) + text}
    return {"image": list(images), "conversations": [human, {"from": "gpt", "value": "<image>"}]}


def composite():
    """Two squares with a border around and between them, as in Subjects200K."""
    pixels = np.zeros((24 + 32, 48 + 48, 3), np.uint8)
    pixels[16:40, 16:40] = 10
    pixels[16:40, 56:80] = 20
    file = io.BytesIO()
    Image.fromarray(pixels).save(file, "PNG")
    return file.getvalue()


IMGEDIT = tar(
    {
        f"results_add/{i}/{name}.png": data
        for i in (0, 1)
        for name, data in (("original", IMAGE_A), ("result", IMAGE_B), ("third", IMAGE_C))
    }
)
SPLIT = len(IMGEDIT) // 2 + 700
TURN = {
    "input_images": ["results_add/0/original.png"],
    "output_images": ["results_add/0/result.png"],
}
NEXT = {"input_images": ["results_add/0/result.png"], "output_images": ["results_add/1/third.png"]}
PICO = "https://farm8.staticflickr.com/1/1_o.jpg"


def index_pairs(source, workspace):
    """Return the samples in the order of their rows and turns."""
    storage = Storage(str(workspace))
    tables, tars = split_archives(source, list_source(source))
    archives = None
    if tars:
        archives = materialize(storage, index_phase(storage, source, tars, "archives/s"))
    record = materialize(storage, index_phase(storage, source, tables, None, archives))
    return storage.read_table(record.path(0)).sort_by(
        [("table_row", "ascending"), ("turn", "ascending")]
    )


# Each case has the files, and the (grey levels, instruction, edit type) of each expected sample.
CASES = {
    "uniworld": (
        {
            "data.txt": b"data/imgedit/add/add_part0,json/imgedit/laion_add_part0_edit.json,true\n",
            "json/imgedit/laion_add_part0_edit.json": array(
                chat("Add a hat.", "0/a.png", "0/b.png")
            ),
            "data/imgedit/add/add_part0/0/a.png": IMAGE_A,
            "data/imgedit/add/add_part0/0/b.png": IMAGE_B,
        },
        [([10, 20], "Add a hat.", "laion_add_part0_edit")],
    ),
    "gptimageedit": (
        {
            "data.txt": b"data/gpt-edit/omniedit,training_json/omniedit_gpt.json,false\n",
            "training_json/omniedit_gpt.json": array(chat("Make it night.", "a.png", "b.png")),
            "data/gpt-edit/omniedit/a.png": IMAGE_A,
            "data/gpt-edit/omniedit/b.png": IMAGE_B,
        },
        [([10, 20], "Make it night.", "omniedit_gpt")],
    ),
    "sharegpt4o": (
        {
            "text_to_image.json": array(
                {"input_prompt": "A cat.", "output_image": "image/t2i_0.png"}
            ),
            "text_and_image_to_image.json": array(
                {
                    "input_prompt": "Put the cat on the chair.",
                    "input_image": ["image/v2v_0.png", "image/v2v_1.png"],
                    "output_image": "image/v2v_2.png",
                }
            ),
            "text_and_image_to_image_part_0.tar": tar(
                {"image/v2v_0.png": IMAGE_A, "image/v2v_1.png": IMAGE_B}
            ),
            "text_and_image_to_image_part_1.tar": tar({"image/v2v_2.png": IMAGE_C}),
        },
        [([10, 20, 30], "Put the cat on the chair.", None)],
    ),
    "realedit": (
        {
            # The published table has URLs instead of files.
            "RealEdit_train_split_urls.csv": b"input_url,instruction,edited_image_1_url\n"
            b'a.png,"Remove the car, please.",b.png\n',
            "RealEdit_test_split_urls.csv": b"input_image_name,input_url,instruction\n",
            "a.png": IMAGE_A,
            "b.png": IMAGE_B,
        },
        [([10, 20], "Remove the car, please.", None)],
    ),
    "imgedit": (
        {
            "Parquet/add_part0.parquet": parquet(TURN | {"prompt": "Add a dog."}),
            "Parquet/content_memory_part2.parquet": parquet(
                {"data": [TURN | {"prompt": "One."}, NEXT | {"prompt": "Two."}]}
            ),
            "Singleturn/add_part0.tar.split.000": IMGEDIT[:SPLIT],
            "Singleturn/add_part0.tar.split.001": IMGEDIT[SPLIT:],
            "all_dataset_gpt_score.json": b"{}",
        },
        [
            ([10, 20], "Add a dog.", "add_part0"),
            ([10, 20], "One.", "content_memory_part2"),
            ([20, 30], "Two.", "content_memory_part2"),
        ],
    ),
    "omniedit": (
        {
            "data/train-00000-of-00571.parquet": parquet(
                {
                    "omni_edit_id": "task_obj_add_1",
                    "task": "addition",
                    "src_img": hf(IMAGE_A),
                    "edited_img": hf(IMAGE_B),
                    "edited_prompt_list": ["Add a boat.", "Put a boat on the lake."],
                    "width": 32,
                    "height": 24,
                    "sc_score_1": 9.0,
                    "sc_score_2": 9.0,
                    "sc_reasoning": "Good.",
                    "pq_score": 8.0,
                    "o_score": 8.5,
                }
            )
        },
        [([10, 20], "Add a boat.", "addition")],
    ),
    "picobanana": (
        {
            "sft_with_local_source_image_path.jsonl": jsonl(
                {
                    "open_image_input_url": PICO,
                    "text": "Remove the red car from the street.",
                    "output_image": "images/positive-edit/1.png",
                    "edit_type": "Remove an existing object",
                    "summarized_text": "Remove the car.",
                    "local_input_image": "openimage_source_images/train_0/1.jpg",
                }
            ),
            "multi-turn_with_local_source_image_path.jsonl": jsonl(
                {
                    "files": [
                        {"id": "edit_turn1", "url": "images/multi-turn/1_turn1.png"},
                        {"id": "final_image", "url": "images/multi-turn/1_turn2.png"},
                        {"id": "original_input_image", "url": PICO},
                    ],
                    "metadata_edit_turn_prompts": ["Warmer.", "Zoom in."],
                    "local_input_image": "openimage_source_images/train_0/1.jpg",
                }
            ),
            "openimage_source_images/train_0/1.jpg": IMAGE_A,
            "images/positive-edit/1.png": IMAGE_B,
            "images/multi-turn/1_turn1.png": IMAGE_C,
            "images/multi-turn/1_turn2.png": IMAGE_D,
        },
        [
            ([10, 30], "Warmer.", None),
            ([30, 40], "Zoom in.", None),
            ([10, 20], "Remove the red car from the street.", "Remove an existing object"),
        ],
    ),
    "nhredit": (
        {
            "data-00000.parquet": parquet(
                {
                    "sample_id": "1",
                    "source_image": hf(IMAGE_A),
                    "edited_image": hf(IMAGE_B),
                    "edit_instruction": "Turn the wall blue.",
                    "augmented_instructions": ["Blue wall."],
                    "category": "Color",
                    "original_seed": 3,
                }
            )
        },
        [([10, 20], "Turn the wall blue.", "Color")],
    ),
    "seededit": (
        {
            "multi_turn_editing/annotations/split_1.jsonl": jsonl(
                {
                    "source_image": "20240330/1.jpg",
                    "instruction_1": "Add a lamp.",
                    "edit_image_1": "20240330/2.jpg",
                    "instruction_2": "Remove the lamp.",
                    "edit_image_2": "20240330/3.jpg",
                }
            ),
            "real_editing/annotations/split_1.jsonl": jsonl(
                {
                    "source_image": "a.jpg",
                    "target_image": "b.jpg",
                    "instruction": "Brighten the sky.",
                    "instruction_cn": "提亮天空",
                    "task_type": ["light"],
                }
            ),
            "multi_turn_editing/images/20240330/1.jpg": IMAGE_A,
            "multi_turn_editing/images/20240330/2.jpg": IMAGE_B,
            "multi_turn_editing/images/20240330/3.jpg": IMAGE_C,
            "real_editing/images/a.jpg": IMAGE_C,
            "real_editing/images/b.jpg": IMAGE_D,
        },
        [
            ([10, 20], "Add a lamp.", None),
            ([20, 30], "Remove the lamp.", None),
            ([30, 40], "Brighten the sky.", "light"),
        ],
    ),
    "x2edit": (
        {
            "X2Edit_data/kontext/style/00000.tar": tar(
                {
                    "000000001.1.0.jpg": IMAGE_A,
                    "000000001.2.jpg": IMAGE_B,
                    "000000001.json": json.dumps({"task": "风格更改", "label": "Kontext"}).encode(),
                    "000000001.txt": b"Paint it in oil.[3.5, 4.25, 0.6, 0.61, 5.5, 5.75]",
                    "000000002..1.0.jpg": IMAGE_C,
                    "000000002..2.jpg": IMAGE_D,
                    "000000002..txt": b"Turn the camera.",
                }
            )
        },
        [([10, 20], "Paint it in oil.", "风格更改"), ([30, 40], "Turn the camera.", None)],
    ),
    "magicbrush": (
        {
            "data/train-00000-of-00051.parquet": parquet(
                *(
                    {
                        "img_id": "9",
                        "turn_index": turn,
                        "source_img": hf(before),
                        "mask_img": mask,
                        "target_img": hf(after),
                        "instruction": text,
                    }
                    for turn, before, mask, after, text in (
                        (1, IMAGE_A, hf(IMAGE_D), IMAGE_B, "One."),
                        (2, IMAGE_B, None, IMAGE_C, "Two."),
                    )
                )
            )
        },
        [([10, 20], "One.", None), ([20, 30], "Two.", None)],
    ),
    "subjects200k": (
        {
            "data/train-00000-of-00032.parquet": parquet(
                {
                    "image": hf(composite()),
                    "collection": "collection_1",
                    "quality_assessment": {
                        "compositeStructure": 5,
                        "objectConsistency": 5,
                        "imageQuality": 4,
                    },
                    "description": {
                        "item": "Eames chair",
                        "description_0": "The chair in a living room.",
                        "description_1": "The chair in a cabin.",
                        "category": "Furniture",
                        "description_valid": True,
                    },
                }
            )
        },
        [([10, 20], "The chair in a cabin.", "Furniture")],
    ),
    "omnigen2": (
        {
            "jsons/video_icedit/video_icedit.jsonl": jsonl(
                {
                    "task_type": "edit",
                    "instruction": "Add the hat to the person.",
                    "input_images": ["images/video_icedit/1.png", "images/video_icedit/2.png"],
                    "output_image": "images/video_icedit/3.png",
                }
            ),
            "images/video_icedit/0.tar": tar(
                {"1.png": IMAGE_A, "2.png": IMAGE_B, "3.png": IMAGE_C}
            ),
        },
        [([10, 20, 30], "Add the hat to the person.", "edit")],
    ),
    "uno": (
        {
            "labels/split1_convert.json": array(
                {
                    "image_paths": ["../images/1.png"],
                    "prompt": "It flies.",
                    "image_tgt_path": "2.png",
                },
                {"image_path": "2.png", "prompt": "It swims.", "image_tgt_path": "2.png"},
            ),
            "images/1.png": IMAGE_A,
            "labels/2.png": IMAGE_B,
        },
        [([10, 20], "It flies.", None), ([20, 20], "It swims.", None)],
    ),
    "echo4o": (
        {
            "multi_reference/0.parquet": parquet(
                {"image_list": [IMAGE_A, IMAGE_B, IMAGE_C], "instruction_list": [["Combine both."]]}
            )
        },
        [([10, 20, 30], "Combine both.", None)],
    ),
    "diffsynth": (
        {
            "metadata.csv": b"image,prompt,edit_image\nb.png,Go.,a.png\n",
            "a.png": IMAGE_A,
            "b.png": IMAGE_B,
        },
        [([10, 20], "Go.", None)],
    ),
    "nextscale": (
        {
            "data/0.parquet": parquet(
                {
                    "image": hf(IMAGE_C),
                    "inputs": [hf(IMAGE_A), hf(IMAGE_B)],
                    "caption": "Go.",
                    "group": None,
                }
            )
        },
        [([10, 20, 30], "Go.", None)],
    ),
}


def test_every_preset_is_tested():
    assert CASES.keys() == PRESETS.keys()


@pytest.mark.parametrize("name", CASES)
def test_each_preset_reads_its_published_layout(name, put, workspace):
    files, expected = CASES[name]
    source = Source(name="s", kind="pairs", format=name, path=put(files))
    samples = index_pairs(source, workspace)
    rows = read_media(source, samples).to_pylist()
    assert [row["error"] for row in rows] == [None] * len(rows)
    # Only the first turn of MagicBrush has a mask, which is the image `IMAGE_D`.
    masks = [row["mask_bytes"] for row in rows]
    assert masks == ([IMAGE_D, None] if name == "magicbrush" else [None] * len(rows))

    # Each image has a single grey level, which identifies it in `expected`.
    actual = []
    for row in rows:
        images = [*row["input_bytes"], row["bytes"]]
        levels = [int(decode(data).rgb.mean()) for data in images]
        actual.append(
            (levels, row["caption"], json.loads(row["metadata"] or "{}").get("edit_type"))
        )
    assert actual == expected


@pytest.mark.parametrize("width", [20, 28, 32, 48])
def test_an_image_of_any_shape_is_split_into_two_halves(tmp_path, workspace, width):
    pixels = np.random.default_rng(0).integers(0, 256, (32, 2 * width, 3), np.uint8)
    Image.fromarray(pixels).save(tmp_path / "a.png")
    columns = PairColumns(images=("*",), instruction="", halves=True)
    source = Source(name="s", kind="folder", media="pair", path=str(tmp_path), columns=columns)
    [row] = read_media(source, index_pairs(source, workspace)).to_pylist()
    halves = [decode(data).rgb for data in (*row["input_bytes"], row["bytes"])]
    np.testing.assert_array_equal(np.hstack(halves), pixels)


def test_the_mask_of_a_split_image_is_read_from_its_own_file(put, workspace):
    table = jsonl({"both": "a.png", "region": "m.png", "instruction": "Go."})
    root = put({"t.jsonl": table, "a.png": composite(), "m.png": IMAGE_D})
    columns = PairColumns(images=("both",), mask="region", halves=True)
    source = Source(name="s", kind="pairs", path=root, columns=columns)
    [row] = read_media(source, index_pairs(source, workspace)).to_pylist()
    images = [*row["input_bytes"], row["bytes"], row["mask_bytes"]]
    # The halves of `composite` have the grey levels 10 and 20, and the mask D has 40.
    assert [decode(data).rgb.mean() for data in images] == [10, 20, 40]


@pytest.mark.parametrize("name", CASES)
def test_init_recognises_published_layouts(name, tmp_path, workspace):
    files, expected = CASES[name]
    for path, content in files.items():
        Storage(str(tmp_path)).write(path, content)
    source = detect_layout(Survey(str(tmp_path), find_modality("pair"))).source(str(tmp_path))
    assert edit_columns(source) == PRESETS[name]
    rows = read_media(source, index_pairs(source, workspace))
    assert rows["error"].to_pylist() == [None] * len(expected)


def test_damaged_records_fail_alone(put, workspace, kinds):
    good = {"before": "a.png", "after": "b.png", "text": "Add a hat.", "region": "b.png"}
    broken = {
        "a.jsonl": jsonl(
            good,
            good | {"after": "gone.png"},
            good | {"before": None},
            good | {"text": " "},
            good | {"before": "half an emoji \ud83d.png"},
            good | {"after": "cut.png", "region": None},
        )
        + b"\n{half",
        "a.csv": b"before,after,text\na.png,b.png,Add a hat.\na.png,b.png\n",
        "cut.json": array(good, good)[:-20],
        "list.json": array(good, 3),
        "not.parquet": b"PAR1",
    }
    root = put(broken | {"a.png": IMAGE_A, "b.png": IMAGE_B, "cut.png": b""})
    columns = PairColumns(images=("before", "after"), instruction="text", mask="region")
    source = Source(name="s", kind="pairs", path=root, columns=columns)
    error_types = kinds(read_media(source, index_pairs(source, workspace)))

    # Compute the byte offset of each line of a.jsonl.
    raw_lines = [line.partition(b"\n")[0] for line in broken["a.jsonl"].split(b"\n")]
    offsets = [
        sum(len(line) + 1 for line in raw_lines[:number]) for number in range(len(raw_lines))
    ]
    # These follow the lines of a.jsonl. The empty file cut.png is read without an error.
    expected_types = [None, "missing", "no_pair", "no_instruction", "bad_text", None, "bad_json"]
    # Keys contain the byte offset in JSON files, and the row number in CSV files.
    assert error_types == {
        **{
            f"a.jsonl#{offset}": type_
            for offset, type_ in zip(offsets, expected_types, strict=True)
        },
        "a.csv#0": None,
        "a.csv#1": "ragged_row",
        "cut.json#1": None,
        "cut.json#broken": "bad_json",
        "list.json#1": None,
        # The number 3 follows the opening bracket, the first record and a comma.
        f"list.json#{len(json.dumps(good)) + 2}": "bad_json",
        "not.parquet#broken": "broken_parquet",
    }


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({}, "set either `format`"),
        ({"format": "omniedit", "columns": PairColumns(images=("a",))}, "set either `format`"),
        ({"format": "omnidit"}, "choose one of uniworld"),
        ({"kind": "parquet", "format": "omniedit"}, "`columns` are for media `pair`"),
    ],
)
def test_wrong_settings_are_explained(settings, message):
    with pytest.raises(ValueError, match=message):
        Source(**{"name": "s", "kind": "pairs", "path": "p"} | settings)
