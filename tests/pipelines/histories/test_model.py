"""Short histories match the model. benchmarks/histories.py runs many long ones."""

import io
import subprocess
import sys
from pathlib import Path

import pytest
from PIL import Image

from tests.pipelines.histories.machine import draw_history
from tests.pipelines.histories.media import create_image
from tests.pipelines.histories.replay import History, replay
from tests.pipelines.histories.scanner import find_in_file, scan
from tests.processes import run_code
from tests.tiers import nightly_except


@pytest.mark.smoke
@pytest.mark.parametrize("seed", [0, 4, 7], ids=["images", "texts", "edits"])
def test_a_random_history_matches_the_model(seed, tmp_path):
    """`replay` compares the workspace with a reference model, and raises on a difference."""
    replay(draw_history(seed, num_steps=3), tmp_path)


def test_images_keep_labels_packs_and_exports_when_rows_move(tmp_path):
    """`replay` compares the workspace with a reference model, and raises on a difference."""
    operations = [
        # Write three files with three rows each.
        ("add_file", "file-1", 3),
        ("add_file", "file-2", 3),
        ("add_file", "file-3", 3),
        ("change_setting", "holds_out", True),
        ("pack", "outdated=stop"),
        # Label row 1 of the first file, and then move this row to the third file.
        ("label", "file-1", 1, True),
        ("move_row", "file-1", 1, "file-3"),
        ("delete_row", "file-2", 0),
        ("change_setting", "balance", "target"),
        ("pack", "outdated=stop"),
        ("export", "webdataset"),
        # The second export must restore a deleted file.
        ("delete_exported_file", "webdataset"),
        ("export", "webdataset"),
    ]
    replay(History("image_parquet", operations), tmp_path)


def test_only_the_forgotten_text_leaves_a_mixture(tmp_path):
    """`replay` compares the workspace with a reference model, and raises on a difference."""
    operations = [
        # Write four rows, and insert a near-duplicate of one of them at index 4.
        ("add_file", "file-1", 4),
        ("add_row", "file-1", 4, {"content": 5}),
        ("mix",),
        ("change_setting", "finds_near_duplicates", False),
        ("curate",),
        ("undo_setting",),
        ("curate",),
        ("delete_finished_documents",),
        # Forget the near-duplicate. `False` means that its copies stay.
        ("forget", "file-1", 4, False),
        ("delete_row", "file-1", 0),
        ("collect_garbage",),
        ("mix",),
    ]
    replay(History("text_jsonl", operations), tmp_path)


def test_exact_and_near_duplicates_keep_the_same_copy(tmp_path):
    """`replay` compares the workspace with a reference model, and raises on a difference."""
    # The first four rows have the contents 2, 4, 6 and 8. The next odd number is a near-duplicate.
    operations = [
        ("add_file", "file-1", 4),
        # Insert a near-duplicate of each row at index 4.
        *(("add_row", "file-1", 4, {"content": similar}) for similar in (3, 5, 7, 9)),
        ("curate",),
        # Insert an exact copy of each row at index 8.
        *(("add_row", "file-1", 8, {"content": equal}) for equal in (2, 4, 6, 8)),
        ("curate",),
        # Delete the four near-duplicates again.
        *[("delete_row", "file-1", 4)] * 4,
        ("curate",),
    ]
    replay(History("text_jsonl", operations), tmp_path)


@pytest.mark.integration
def test_only_edits_with_the_same_instruction_are_copies(tmp_path):
    """`replay` compares the workspace with a reference model, and raises on a difference."""
    caption = "A pattern with number 99."
    # Content 3 is a near-duplicate of content 2.
    copies = [{"content": content, "caption": caption} for content in (2, 2, 3)]
    operations = [
        ("add_file", "file-1", 3),
        # Insert the copies at index 0. The three older rows have other instructions.
        *(("add_row", "file-1", 0, values) for values in copies),
        ("curate",),
        # Forget row 0. `True` means that its copies are also forgotten.
        ("forget", "file-1", 0, True),
        ("curate",),
    ]
    replay(History("edit_parquet", operations), tmp_path)


def test_renamed_files_are_forgotten_in_packs_that_have_their_former_ids(tmp_path):
    """`replay` compares the workspace with a reference model, and raises on a difference."""
    operations = [
        ("add_file", "file-1", 3),
        ("pack", "outdated=stop"),
        # The three packed samples get new ids, but the packs are not updated.
        ("rename_file", "file-1", "file-2"),
        ("curate",),
        ("collect_garbage",),
        # Forget rows 0 and 1. `False` means that their copies stay.
        ("forget", "file-2", 0, False),
        ("forget", "file-2", 1, False),
    ]
    replay(History("image_folder", operations), tmp_path)


def test_a_correction_is_still_scored_after_compaction_has_renamed_its_part(tmp_path):
    """`replay` compares the workspace with a reference model, and raises on a difference."""
    operations = [
        # Write three files with three rows each.
        *(("add_file", name, 3) for name in ("file-1", "file-2", "file-3")),
        ("curate",),
        # Correct the caption of row 1 in the last file.
        ("correct", "file-3", 1, "A pattern with number 99."),
        ("curate",),
        ("compact",),
    ]
    replay(History("image_parquet", operations), tmp_path)


def test_held_out_samples_return_to_an_export_after_compaction_has_renamed_their_part(tmp_path):
    """`replay` compares the workspace with a reference model, and raises on a difference."""
    operations = [
        # Write three files with three rows each.
        *(("add_file", name, 3) for name in ("file-1", "file-2", "file-3")),
        ("change_setting", "holds_out", True),
        ("export", "folder"),
        ("compact",),
        ("export", "folder"),
        # Without a validation split, all samples must return to the training split.
        ("change_setting", "holds_out", False),
        ("export", "folder"),
    ]
    replay(History("image_paths_keys", operations), tmp_path)


FIRST_RUN = [("add_file", "file-1", 3), ("add_file", "file-2", 3), ("export", "folder")]
TAKEDOWNS = {
    "a file in other modalities": History(
        "image_folder",
        [
            *FIRST_RUN,
            *(("add_item", "conversation", 2), ("publish_item",)),
            *(("add_item", "web", 4), ("publish_item",)),
            ("forget", "file-1", 0, False),
            ("curate",),
            ("forget_item", 1, True),
            *(("add_item", "web", 2), ("publish_item",)),
        ],
    ),
    "a copy of a video without scores": History(
        "image_folder",
        [
            *FIRST_RUN,
            *(("add_item", "video", None), ("publish_item",)),
            *(("add_item", "video", 14), ("publish_item",)),
            ("forget_item", 0, False),
        ],
    ),
    "hidden scores and outdated exports": History(
        "image_parquet_keys",
        [
            *FIRST_RUN,
            ("change_setting", "min_quality", 2),
            ("edit_row", "file-1", 1, "caption"),
            ("delete_row", "file-1", 2),
            ("curate",),
            ("collect_garbage",),
            ("forget_score", 2, False),
            ("forget_caption", "A pattern with number 2.", False),
            ("forget_score", 6, False),
            ("curate",),
        ],
    ),
    "equal names in subfolders": History(
        "image_paths_keys",
        [*FIRST_RUN, ("forget", "file-1", 0, False), ("add_file", "file-3", 2), ("curate",)],
    ),
    "a corrected caption": History(
        "edit_parquet",
        [
            *FIRST_RUN,
            ("correct", "file-1", 1, "A pattern with number 99."),
            ("export", "folder"),
            ("forget_caption", "A pattern with number 99.", False),
        ],
    ),
}


@pytest.mark.parametrize("name", nightly_except(TAKEDOWNS, "a file in other modalities"))
@pytest.mark.promise
def test_no_marker_of_a_forgotten_sample_remains(name, tmp_path):
    """After each `forget`, `replay` scans the files for the forgotten images and captions."""
    replay(TAKEDOWNS[name], tmp_path)


@pytest.mark.integration
def test_a_takedown_names_both_stages_of_a_training_run(tmp_path):
    """`replay` checks that `forget` names the checkpoints of each stage that saw the sample."""
    code = """
from pathlib import Path
from tests.pipelines.histories.replay import History, replay
operations = [
    ("add_file", "file-1", 3),
    ("pack", "outdated=stop"),
    ("train",),
    ("forget", "file-1", 0, False),
]
replay(History("image_folder", operations), Path(sys.argv[1]))
"""
    # The history packs, trains and forgets a sample in another process.
    run_code(code, tmp_path)


def test_the_scanner_finds_a_sample_wherever_it_is_stored(tmp_path):
    operations = [("change_setting", "stores_pixels", True), ("add_file", "file-1", 3)]
    operations += [("pack", "outdated=stop"), ("export", "webdataset")]
    replay(History("image_folder", operations), tmp_path)

    # A marker is the number that an image encodes, or a caption.
    paths_by_marker = scan(tmp_path / "workspace", tmp_path / "export-webdataset")

    def places(marker):
        # Reduce each path to its top folder in the workspace, or to "export".
        paths = (path.relative_to(tmp_path).parts for path in paths_by_marker[marker])
        return {parts[1] if parts[0] == "workspace" else "export" for parts in paths}

    # The first row has the image with content 2 and the caption with number 1.
    assert places(2) == {"documents", "tokens", "packs", "export"}
    assert places("A pattern with number 1.") == places(2) | {"samples", "scores", "captions"}


@pytest.mark.parametrize("content", [2, 3, 2050])
def test_a_marker_survives_resizing_and_jpeg(content):
    """`create_image` encodes the number `content` in pixels, and `find_in_file` decodes it."""
    file = io.BytesIO()
    Image.open(io.BytesIO(create_image(content))).resize((150, 150)).save(file, "JPEG", quality=75)
    assert find_in_file(b"other bytes" + file.getvalue()) == {content}


def test_a_seed_determines_a_history_with_all_steps():
    history = draw_history(1, num_steps=20)
    run_operations = ("curate", "pack", "mix", "export", "compact")
    # The history has a first run, and one run for each step.
    assert sum(name in run_operations for name, *_ in history.operations) == 1 + 20
    assert draw_history(1, num_steps=20) == history


def test_the_model_does_not_import_the_product():
    code = "import sys, tests.pipelines.histories.model; assert 'nextscale' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], cwd=Path(__file__).parents[3], check=True)


def test_results_follow_the_joins_of_one_source_although_another_has_not_changed(tmp_path):
    """`replay` compares the workspace with a reference model, and raises on a difference."""
    operations = [
        ("add_file", "file-1", 3),
        ("add_reference", 100),
        # This row has a low quality, so that the view shows the caption of `samples`.
        ("add_row", "file-1", 0, {"name": "rejected", "content": 10}),
        ("publish_caption", "rejected"),
        ("change_setting", "joins_captions", True),
        ("curate",),
        ("correct", "file-1", 1, "A pattern with number 99."),
        ("curate",),
        ("change_setting", "joins_captions", False),
        ("curate",),
    ]
    replay(History("image_folder", operations), tmp_path)


JOINED = [
    ("add_file", "file-1", 3),
    *(("publish_caption", f"row-00{number}") for number in (1, 2, 3)),
    ("change_setting", "joins_captions", True),
]
REPEATED_PACKS = [("change_setting", "balance", "target"), ("pack", "outdated=stop")]
WRONG_TEXTS = {
    "an id that starts again": History(
        "text_jsonl", [*JOINED, ("add_row", "file-1", 3, {"name": "row-001"}), ("curate",)]
    ),
    "a replaced caption": History(
        "image_parquet",
        [*JOINED, ("curate",), ("forget_caption", "A pattern with number 1.", False)],
    ),
    "a second caption that fails a rule": History("image_parquet", [*JOINED, *REPEATED_PACKS]),
    "the caption of a copy": History(
        "image_parquet",
        [
            ("add_file", "file-1", 3),
            *(("add_row", "file-1", 3, {"content": content}) for content in (2, 4, 6)),
            *REPEATED_PACKS,
        ],
    ),
}


@pytest.mark.integration
@pytest.mark.parametrize("name", WRONG_TEXTS)
def test_a_text_only_stays_next_to_its_own_image(name, tmp_path):
    """`replay` compares the workspace with a reference model, and raises on a difference."""
    replay(WRONG_TEXTS[name], tmp_path)


@pytest.mark.integration
def test_a_takedown_warns_if_it_only_knows_the_path_of_a_sample(tmp_path):
    """With a `key_column`, the hash of the path once counted as known content."""
    operations = [
        ("add_file", "file-1", 3),
        ("add_file", "file-2", 1),
        ("add_row", "file-2", 1, {"content": 2}),
        ("toggle_in_subset", "row-001"),
        ("change_setting", "has_subset", True),
        ("mix",),
        ("forget_left_out",),
    ]
    replay(History("image_paths_keys", operations), tmp_path)


HINT = ("change_setting", "prompt", "Use this hint: {caption}")
WITH_SERVER = [
    ("add_file", "file-1", 3),
    ("add_file", "file-2", 3),
    ("change_setting", "model", "first"),
]
PAID_ANSWERS = {
    "new names and rules": History(
        "image_tars",
        [
            *WITH_SERVER,
            ("curate_until_outage", 2),
            ("collect_garbage", True),
            ("estimate",),
            ("curate",),
            ("curate_copy", 0),
            ("move_to_subfolder", "month-1"),
            ("change_setting", "min_quality", 2),
            ("curate",),
            ("reshard", ["file-3", "file-4", "file-5"]),
            ("change_setting", "min_quality", 0),
            ("collect_garbage",),
            ("compact",),
            ("forget", "file-3", 0, False),
        ],
    ),
    "other questions": History(
        "image_parquet_keys",
        [
            *WITH_SERVER,
            ("curate",),
            HINT,
            ("curate",),
            ("edit_row", "file-1", 0, "caption"),
            ("edit_row", "file-1", 1, "content"),
            ("curate",),
            ("change_setting", "model", "second"),
            ("curate",),
            *[("undo_setting",)] * 2,
            ("export", "folder"),
        ],
    ),
    "verdicts and clips": History(
        "edit_parquet",
        [
            *WITH_SERVER,
            HINT,
            ("curate_until_outage", 2),
            ("collect_garbage",),
            ("curate",),
            ("curate_copy", 0),
            *(("add_item", "video", None), ("publish_item",)),
            ("forget", "file-1", 0, False),
            ("forget_item", 0, False),
        ],
    ),
}


@pytest.mark.parametrize("name", PAID_ANSWERS)
def test_each_question_is_paid_once_and_gets_its_own_answer(name, tmp_path):
    """`replay` counts the server's answers, and compares each text with the model's prediction."""
    replay(PAID_ANSWERS[name], tmp_path)
