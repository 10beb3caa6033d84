"""No question is answered twice, no answer serves another question, and the run asks truthfully."""

import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from functools import partial
from pathlib import Path
from unittest.mock import Mock, patch

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nextscale.infra.image import pixels
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.answer_files import MERGED_FILES
from nextscale.operators.image import probe
from nextscale.operators.video.frame_selection import FrameSelection
from nextscale.operators.vlm import prompt, shown, stored_answers
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.generate_edits import GenerateEdits
from nextscale.operators.vlm.stored_answers import Answer, AnswerKey, StoredAnswers
from nextscale.operators.vlm.transitions import Transitions
from nextscale.pipelines.plan import changes, sampled_rows
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.run import curate as update_tables
from tests.answers import CountingServer, draw_png, read_answers, write_tar
from tests.chat_server import MODEL, answer_trial, chat_server, completion
from tests.pipelines.projects import HASHES, command, conversation, save_recipe, save_rows, select
from tests.upgrades.write_workspace import write_clip

RUBRIC = "quality (1 to 5): Is the image sharp?"

pytestmark = pytest.mark.usefixtures("without_summaries")


@pytest.fixture(autouse=True)
def in_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def server():
    with CountingServer().serving() as counting_server:
        yield counting_server


@pytest.fixture
def asks_at_once(monkeypatch):
    """Ask for confirmation from the first replaced answer on, so that few images suffice."""
    monkeypatch.setattr(changes, "MAX_REQUESTS", 0)


def curate(server, *options, status=0, name="crawl", captions=None, **sections):
    """Run a recipe with captions on the tars in the folder ``crawl``, and return its output."""
    sources = sections.pop("sources", [{"name": "crawl", "kind": "webdataset", "path": "crawl"}])
    captions = server.captions(**captions or {})
    recipe = save_recipe(name, sources=sources, captions=captions, **sections)
    return command("curate", recipe, *options, status=status)


def amount_to_confirm(output):
    """Return the answers that a refused run would replace, such as "4" or "about 120"."""
    [amount] = re.findall(r"redo ((?:about )?\d+) of its \d+ answers.*--yes", output)
    return amount


def with_judge(server, **settings):
    judge = server.settings(use="judge", prompt=RUBRIC) | settings
    return [HASHES, {"name": "judge", "operators": [judge]}]


def read_captions(dataset="crawl"):
    """Return each image's caption by its number."""
    query = "SELECT (metadata->>'number')::INT, text FROM captions JOIN samples USING (sample_id)"
    return dict(select(f"{query} WHERE dataset = '{dataset}'"))


@pytest.mark.promise
def test_moved_and_resharded_tars_only_pay_for_new_images(server):
    write_tar("crawl/0.tar", range(8))
    curate(server, scores=with_judge(server))
    captions = read_captions()
    assert server.take_count() == 16

    shutil.rmtree("crawl")
    write_tar("crawl/january/a.tar", [7, 2, 0, 4])
    write_tar("crawl/january/b.tar", [1, 3, 8, 5, 6])
    curate(server, scores=with_judge(server))
    assert server.take_count() == 2
    assert read_captions().items() > captions.items()


def test_a_copied_recipe_with_a_renamed_source_pays_nothing_and_decodes_nothing(
    server, monkeypatch
):
    write_tar(
        "crawl/0.tar", range(8), lambda number: draw_png(number, bar_pixels=16 * (number % 2))
    )
    bars = {"probe": {"crop_bars": True}}
    curate(server, **bars)
    server.take_count()

    decode = Mock(wraps=pixels.decode)
    monkeypatch.setattr(probe, "decode", decode)
    rules = [{"name": "late", "keep": "(metadata->>'number')::INT >= 2"}]
    curate(server, name="strict", decide={"rules": rules}, **bars)
    decode.assert_not_called()
    assert read_captions("strict").items() < read_captions().items()

    curate(
        server, name="other", sources=[{"name": "x", "kind": "webdataset", "path": "crawl"}], **bars
    )
    assert decode.call_count == 8  # Only the scores of the new source need pixels.
    assert server.take_count() == 0


def test_the_last_bits_of_a_decoder_play_no_part(server, monkeypatch):
    write_tar("crawl/0.tar", range(3))
    curate(server, scores=with_judge(server))
    server.take_count()

    def decode(*arguments, **options):
        decoded = pixels.decode(*arguments, **options)
        return type(decoded)(**vars(decoded) | {"rgb": decoded.rgb ^ 1})

    monkeypatch.setattr(probe, "decode", decode)
    Path("crawl/0.tar").rename("crawl/1.tar")
    curate(server, scores=with_judge(server))
    assert server.take_count() == 0


@pytest.mark.parametrize(
    ("change", "num_new"),
    [
        ({"captions": {"prompt": "Describe {caption}!"}}, 4),
        ({"captions": {"prompt": "Describe {caption}.", "model": "other"}}, 4),
        ({"captions": {"prompt": "Describe {caption}.", "max_tokens": 8}}, 4),
        ({"captions": {"prompt": "Describe {caption}.", "max_tokens": 9}}, 0),
        ({"probe": {"crop_bars": True}}, 2),
        ({"probe": {"short_side": 32}}, 4),
        ({"text": "Page"}, 4),
        ({"draw": lambda number: draw_png(number + 3)}, 4),
    ],
    ids=["prompt", "model", "shorter", "limit", "crop", "size", "hint", "image"],
)
@pytest.mark.usefixtures("asks_at_once")
@pytest.mark.promise
def test_another_question_is_counted_and_gets_a_new_answer(server, change, num_new):
    tar = {"draw": lambda number: draw_png(number, bar_pixels=16 * (number % 2)), "text": "Sheet"}
    sections = {"captions": {"prompt": "Describe {caption}."}}
    write_tar("crawl/0.tar", range(4), **tar)
    curate(server, **sections)
    earlier = read_captions()
    server.take_count()

    if change.keys() & tar.keys():
        write_tar("crawl/0.tar", range(4), **tar | change)
    else:
        sections |= change
    if num_new:
        assert amount_to_confirm(curate(server, status=2, **sections)) == str(num_new)
        assert server.take_count() == 0
        curate(server, "--yes", **sections)
    curate(server, **sections)
    assert server.take_count() == num_new
    assert len(set(read_captions().values()) - set(earlier.values())) == num_new


def test_the_question_only_counts_the_topic_that_gets_its_own_prompt(server):
    write_tar("crawl/0.tar", range(120))
    curate(server)
    server.take_count()

    def with_style(when):
        styles = [{"name": "own", "prompt": "Name it.", "when": when}]
        return {"styles": [*styles, {"name": "rest", "prompt": "describe.txt"}]}

    assert amount_to_confirm(curate(server, captions=with_style("true"), status=2)) == "120"
    curate(server, captions=with_style("(metadata->>'topic') = 'food'"))
    assert server.take_count() == 24


def test_a_large_change_is_estimated_from_a_sample(server, monkeypatch):
    write_tar("crawl/0.tar", range(120))
    curate(server)
    monkeypatch.setattr(sampled_rows, "MAX_ROWS", 12)
    assert amount_to_confirm(curate(server, captions={"model": "other"}, status=2)) == "about 120"


@pytest.mark.usefixtures("asks_at_once")
def test_the_question_counts_the_answers_of_a_stopped_run_and_of_moved_tars(server):
    write_tar("crawl/0.tar", range(8))
    server.max_answers = 5
    curate(server, status=2)
    server.max_answers = None
    assert amount_to_confirm(curate(server, captions={"model": "other"}, status=2)) == "5"
    Path("crawl/0.tar").rename("crawl/1.tar")
    assert amount_to_confirm(curate(server, captions={"model": "other"}, status=2)) == "5"


@pytest.mark.usefixtures("asks_at_once")
def test_other_questions_of_another_dataset_and_growth_need_no_confirmation(server):
    for number in range(2):
        write_tar(f"crawl/{number}.tar", range(3 * number, 3 * number + 3))
        curate(server)
        curate(server, name="tags", captions={"prompt": "tags.txt"})
        assert server.take_count() == 6

    # A copy owns the answers that it has found, although another table has paid for them.
    curate(server, name="copy")
    assert amount_to_confirm(curate(server, name="copy", captions={"seed": 1}, status=2)) == "6"
    Path("crawl/0.tar").rename("crawl/moved.tar")
    assert amount_to_confirm(curate(server, name="copy", captions={"seed": 1}, status=2)) == "6"


@pytest.mark.usefixtures("asks_at_once")
def test_known_images_with_other_hints_are_growth_unless_the_earlier_ones_are_gone(server):
    hinted = {"prompt": "Describe {caption}."}
    write_tar("crawl/0.tar", range(3))
    curate(server, captions=hinted)
    write_tar("crawl/1.tar", range(3), text="Page")
    curate(server, captions=hinted)
    shutil.rmtree("crawl")
    write_tar("crawl/2.tar", range(3), text="Leaf")
    assert amount_to_confirm(curate(server, captions=hinted, status=2)) == "3"


def test_a_moved_image_draws_the_same_style(server):
    styles = [{"name": name, "prompt": f"Describe it in a {name} way."} for name in ("new", "old")]
    write_tar("crawl/0.tar", range(12))
    curate(server, captions={"styles": styles})
    Path("crawl/0.tar").rename("crawl/1.tar")
    curate(server, captions={"styles": styles})
    assert server.take_count() == 12
    assert select("SELECT DISTINCT style FROM captions") == ["new", "old"]


@pytest.mark.usefixtures("asks_at_once")
def test_the_question_counts_verdicts_and_truncated_answers(server):
    write_tar("crawl/0.tar", range(3))
    server.finish_reason = "length"
    curate(server)
    server.finish_reason = "stop"
    assert amount_to_confirm(curate(server, captions={"max_tokens": 300}, status=2)) == "3"

    curate(server, scores=with_judge(server))
    output = curate(server, scores=with_judge(server, model="other"), status=2)
    assert amount_to_confirm(output) == "3"
    assert re.search("scores/crawl/judge .*--yes", output)


@pytest.mark.usefixtures("asks_at_once")
def test_a_new_bundled_prompt_is_counted_and_a_new_operator_costs_nothing(server, monkeypatch):
    write_tar("crawl/0.tar", range(3))
    curate(server)
    server.take_count()
    monkeypatch.setattr(Caption, "version", Caption.version + 1)
    assert "plan:" not in command("status", "crawl.yaml")
    curate(server)

    prompts = shutil.copytree(prompt.PROMPTS, Path("prompts"))
    (prompts / "describe.txt").write_text("Describe the image better.")
    monkeypatch.setattr(prompt, "PROMPTS", prompts)
    assert "would redo 3 of its 3 answers" in command("status", "crawl.yaml")
    assert amount_to_confirm(curate(server, status=2)) == "3"
    assert server.take_count() == 0


@pytest.mark.parametrize("source_name", ["crawl", "renamed"])
def test_much_gpu_work_for_new_names_needs_confirmation(server, source_name):
    write_tar("crawl/0.tar", range(8))
    curate(server)
    [run] = Path("workspace/runs").glob("*-scores-*.json")
    run.write_text(json.dumps(json.loads(run.read_text()) | {"gpu_s": 7200}))

    # New images are new work, and so are copies of samples that stay.
    write_tar("crawl/1.tar", [0, 1, 2, 3, 8, 9, 10, 11])
    curate(server)
    if source_name == "crawl":
        Path("crawl/0.tar").rename("crawl/2.tar")
    sources = [{"name": source_name, "kind": "webdataset", "path": "crawl"}]
    output = curate(server, sources=sources, status=2)
    count, hours = (8, "1:00:00") if source_name == "crawl" else (16, "2:00:00")
    assert re.search(f"redo {count} of its 16 samples .{hours} hours .*new names.*--yes", output)
    curate(server, "--yes", sources=sources)


def test_gc_compact_and_estimate_neither_lose_nor_repeat_an_answer(server):
    write_tar("crawl/0.tar", range(24))
    server.max_answers = 10
    curate(server, status=2)
    eight_days_ago_s = time.time() - 8 * 24 * 3600
    for path in Path("workspace").rglob("*"):
        os.utime(path, (eight_days_ago_s, eight_days_ago_s), follow_symlinks=False)
    command("workspace", "gc", "crawl.yaml")
    command("workspace", "gc", "crawl.yaml", "--days", "0")

    server.max_answers = None
    command("estimate", "crawl.yaml", "--rows", "20")
    curate(server)
    command("workspace", "compact", "crawl.yaml")
    command("workspace", "gc", "crawl.yaml", "--days", "0")
    curate(server, name="copy")
    assert len(server.paid) == len(set(server.paid)) == 24


def test_the_model_that_has_answered_is_recorded(server):
    write_tar("crawl/0.tar", range(2))
    curate(server)
    assert {row["model"] for row in read_answers("workspace")} == {"seer-v2"}
    assert select("SELECT DISTINCT caption_model FROM captions") == ["seer-v2"]


def test_equal_images_are_paid_once_and_small_files_are_merged(server, monkeypatch):
    monkeypatch.setattr(stored_answers, "SAVE_S", 0.0)
    write_tar("crawl/0.tar", range(140), lambda number: draw_png(number % 70))
    curate(server, captions={"concurrency": 1})
    assert server.take_count() == len(read_answers("workspace")) == 70
    assert len(os.listdir("workspace/answers")) < 2 * MERGED_FILES


def test_a_retry_replaces_a_bad_answer_that_another_name_has_paid_for(server):
    write_tar("crawl/0.tar", range(3))
    server.finish_reason = "length"
    curate(server)
    Path("crawl/0.tar").rename("crawl/1.tar")
    curate(server)
    curate(server, name="copy")
    server.take_count()

    server.finish_reason = "stop"
    for recipe in ("crawl.yaml", "copy.yaml"):
        command("workspace", "retry", recipe)
    assert server.take_count() == 3
    assert select("SELECT DISTINCT len(checks) FROM captions") == [0]


def test_a_run_stops_again_until_its_server_gives_usable_answers(server):
    write_tar("crawl/0.tar", range(50))
    server.finish_reason = "length"
    for _ in range(2):
        assert "max_failed=1" in curate(server, status=2)
    server.finish_reason = "stop"
    curate(server)
    assert select("SELECT DISTINCT len(checks), engine FROM captions") == [(0, "openai")]


def test_a_damaged_file_gives_one_line_and_stops_no_command(server):
    for number in range(2):
        write_tar(f"crawl/{number}.tar", range(4 * number, 4 * number + 3 + number))
        curate(server)
    damaged = min(Path("workspace/answers").iterdir())
    num_lost = pq.read_metadata(damaged).num_rows
    damaged.write_bytes(damaged.read_bytes()[:100])
    server.take_count()

    assert curate(server, name="copy").count("is damaged") == 1
    assert server.take_count() == num_lost
    command("workspace", "gc", "crawl.yaml", "--days", "0")
    assert damaged.exists()
    # Nothing shows whether the file has an answer about the sample.
    command("forget", "crawl.yaml", "--where", "caption LIKE 'Sheet 0 %'", "--verify")
    assert not damaged.exists()
    assert len(read_answers("workspace")) == 6


def test_a_takedown_removes_the_answers_that_other_names_have_paid_for(server):
    write_tar("crawl/0.tar", range(24))
    sources = [{"name": "trial", "kind": "webdataset", "path": "crawl"}]
    sections = {"captions": server.captions(), "scores": with_judge(server)}
    command("estimate", save_recipe("trial", sources=sources, **sections), "--rows", "24")
    curate(server, scores=with_judge(server))
    assert server.take_count() == 48

    caption = read_captions()[3]
    command("forget", "crawl.yaml", "--where", "(metadata->>'number') = '3'", "--verify")
    texts = [row["text"] for row in read_answers("workspace")]
    assert len(texts) == 46
    assert caption not in texts
    curate(server, name="copy", scores=with_judge(server))
    assert server.take_count() == 0


@pytest.mark.usefixtures("asks_at_once")
def test_the_texts_of_clips_follow_their_video_but_not_another_span(server, monkeypatch):
    write_clip("videos/a.mp4", 1)

    def curate_clips(video, start_s, *options, status=0):
        save_rows("clips/rows.jsonl", [{"video": video, "start": start_s, "end": 2.0}])
        shutil.copy("videos/a.mp4", f"clips/{video}")
        operator = server.settings(engine="openai", caption_prompt="describe_clip.txt")
        recipe = save_recipe(
            "clips",
            "jsonl",
            media="video",
            scores=[{"name": "cheap", "operators": ["clarity"]}],
            frames={"flow": {"method": "dis", "short_side": 128}},
            transitions={"operator": operator},
        )
        return command("curate", recipe, *options, status=status)

    curate_clips("a.mp4", 0.0)
    num_texts = server.take_count()
    assert num_texts > 1
    with monkeypatch.context() as patch:
        patch.setattr(shown, "decode", lambda *_: pytest.fail("a frame was decoded"))
        curate_clips("moved.mp4", 0.0, "documents.jpeg_quality=80")
    assert server.take_count() == 0
    curate_clips("moved.mp4", 0.3)
    assert server.take_count() > 1
    assert amount_to_confirm(curate_clips("moved.mp4", 0.3, "documents.level=128", status=2))


@pytest.mark.usefixtures("asks_at_once")
def test_an_upgrade_asks_before_other_frames_replace_texts(server, monkeypatch):
    write_clip("clips/a.mp4", 1)
    operator = server.settings(engine="openai", caption_prompt="describe_clip.txt")
    recipe = save_recipe(
        "clips",
        media="video",
        scores=[{"name": "cheap", "operators": ["clarity"]}],
        frames={"flow": {"method": "dis", "short_side": 128}},
        transitions={"operator": operator},
    )
    with monkeypatch.context() as release_0_2:
        release_0_2.setattr(FrameSelection, "version", 11)
        release_0_2.setattr(FrameSelection, "frame_limit", 2)
        release_0_2.setattr(Transitions, "version", 8)
        command("curate", recipe)
    server.take_count()

    assert amount_to_confirm(command("curate", recipe, status=2))
    assert server.take_count() == 0


@pytest.mark.usefixtures("asks_at_once")
def test_generated_images_survive_outages_estimates_gc_and_takedowns_of_others(server):
    def generate(captions, *options, status=0, **settings):
        Path("prompts").mkdir(exist_ok=True)
        pq.write_table(pa.table({"caption": captions}), "prompts/0.parquet")
        section = {"operator": server.settings(**settings)}
        recipe = save_recipe("prompts", "parquet", generate=section)
        return command("curate", recipe, *options, status=status)

    read_images = partial(select, "SELECT caption, sha256 FROM results WHERE status = 'kept'")
    captions = [f"A boat with {number} sails." for number in range(20)]
    server.max_answers = 7
    generate(captions, status=2)
    server.max_answers = None
    command("estimate", "prompts.yaml", "--rows", "20")
    generate(captions)
    images = read_images()
    assert (server.take_count(), len(images)) == (20, 20)

    # These rows leave the source for longer than any version is kept.
    generate(captions[:2], "max_lost=0.9")
    command("workspace", "gc", "prompts.yaml", "--days", "0")
    command("forget", "prompts.yaml", "--where", f"caption = '{captions[0]}'", "--verify")
    generate(captions)
    assert server.take_count() == 0
    assert read_images() == images[1:]

    generate([*captions, captions[1]], "--yes")  # A repeated prompt asks for another image.
    assert server.take_count() == 1
    assert amount_to_confirm(generate([*captions, captions[1]], model="other", status=2)) == "20"


def test_two_sources_with_equal_prompts_get_their_own_images_once(server):
    Path("prompts").mkdir()
    pq.write_table(pa.table({"caption": ["A red boat.", "A kite."]}), "prompts/0.parquet")
    generate = {"operator": server.settings(options={"seed": 1})}
    sources = [{"name": name, "kind": "parquet", "path": "prompts"} for name in "ab"]
    for _ in range(2):
        shutil.rmtree("workspace/samples", ignore_errors=True)
        command("curate", save_recipe("both", sources=sources, generate=generate))
        assert select("SELECT count(DISTINCT sha256) FROM results") == [4]
    assert server.take_count() == 4


@pytest.mark.parametrize("key_column", ["id", ""])
def test_each_candidate_of_an_edit_is_paid_once(server, key_column):
    def curate_edits(name, num_candidates):
        row = {"input": "1.png", "text": "Add a kite."}
        save_rows(f"{name}/edits.jsonl", [row | {"id": id_} for id_ in range(num_candidates)])
        Path(name, "1.png").write_bytes(draw_png(1))
        columns = {"images": ["input"], "instruction": "text", "generated": True}
        source = {"columns": columns, "key_column": key_column}
        generate = {"operator": server.settings(options={"seed": 1})}
        command("curate", save_recipe(name, "pairs", source, media="pair", generate=generate))
        return select(f"SELECT count(DISTINCT sha256) FROM results WHERE dataset = '{name}'")

    with patch.object(GenerateEdits, "_name_draw", return_value=[]):  # This was the key of 0.2.0.
        assert (curate_edits("earlier", 1), server.take_count()) == ([1], 1)
    assert (curate_edits("edits", 3), server.take_count()) == ([3], 2)
    assert (curate_edits("moved", 3), server.take_count()) == ([3], 0)


@pytest.mark.parametrize("first", [None, "small"])
def test_the_model_that_answers_decides_which_answers_are_reused(first):
    """A gateway lists the alias `captioner`, and answers as the model that is in ``served``."""
    served = []
    paid = []

    def respond(request):
        trial_answer = answer_trial(request)
        paid.extend([] if trial_answer else served)
        body = trial_answer or completion(f"The {served[0]} model sees soft patches of colour.")
        return 200, json.dumps(json.loads(body) | {"model": served[0]}).encode()

    def caption(model, answers_as, status=0):
        served[:] = [model]
        operator = {"engine": "openai", "base_url": url, "model": MODEL, "answers_as": answers_as}
        recipe = save_recipe("crawl", "webdataset", captions={"operator": operator})
        command("curate", recipe, status=status)
        return select("SELECT DISTINCT split_part(text, ' ', 2) FROM captions")

    write_tar("crawl/0.tar", range(2))
    with chat_server(respond, hides_trials=False) as url:
        assert caption("small", first) == ["small"]
        caption("small", "large", status=2)
        assert caption("large", "large") == ["large"]
        assert caption("small", "small") == ["small"]
    assert paid == ["small", "small", "large", "large"]


def test_a_declared_model_does_not_get_the_answers_of_an_alias():
    served = [MODEL]

    def respond(request):
        body = answer_trial(request) or completion(f"The {served[0]} sees soft patches of colour.")
        return 200, json.dumps(json.loads(body) | {"model": served[0]}).encode()

    def caption(**settings):
        operator = {"engine": "openai", "base_url": url, "model": MODEL} | settings
        return command(
            "curate", save_recipe("crawl", "webdataset", captions={"operator": operator})
        )

    write_tar("crawl/0.tar", range(2))
    with chat_server(respond, hides_trials=False) as url:
        caption()
        served[:] = ["successor"]
        caption(answers_as="successor")
    assert select("SELECT DISTINCT split_part(text, ' ', 2) FROM captions") == ["successor"]


def test_a_generated_image_whose_file_is_gone_is_generated_again(server):
    Path("prompts").mkdir()
    pq.write_table(pa.table({"caption": ["A red boat."]}), "prompts/0.parquet")
    generate = {"operator": server.settings()}
    command("curate", save_recipe("prompts", "parquet", generate=generate))
    shutil.rmtree("workspace/media")
    command("curate", save_recipe("copy", "parquet", {"path": "prompts"}, generate=generate))
    assert server.take_count() == 2
    assert select("SELECT status FROM results WHERE dataset = 'copy'") == ["kept"]


def test_a_takedown_finds_the_verdicts_about_pixels_that_another_name_has_paid_for(server):
    Path("chats").mkdir()
    for number in range(20):
        Path(f"chats/{number}.png").write_bytes(draw_png(number))
    save_rows("chats/rows.jsonl", [conversation([f"{n}.png"], f"Sheet {n}.") for n in range(20)])
    judge = {"name": "judge", "all_images": True, "operators": with_judge(server)[1]["operators"]}
    images = {"name": "images", "operators": ["web_images"]}
    sections = {"media": "conversation", "scores": [images, judge]}
    command(
        "estimate", save_recipe("trial", "jsonl", {"path": "chats"}, **sections), "--rows", "20"
    )
    command("curate", save_recipe("chats", "jsonl", **sections))
    assert server.take_count() == 20
    command("forget", "chats.yaml", "--where", "table_row = 'rows.jsonl#0'", "--verify")
    assert len({row["text"] for row in read_answers("workspace")}) == 19


def test_a_judge_never_gets_pixels_that_differ_from_their_file(server):
    Path("negative.py").write_text(
        "import pyarrow as pa\n"
        "from nextscale.infra.image.pixels import images_of, to_struct\n"
        "def invert(batch):\n"
        "    images = to_struct([255 - image for image in images_of(batch)])\n"
        "    batch = batch.drop_columns('image').append_column('image', images)\n"
        "    return batch.append_column('is_negative', pa.repeat(True, len(batch)))\n"
    )
    write_tar("crawl/0.tar", range(2))
    scores = with_judge(server)
    curate(server, scores=scores)
    server.take_count()
    scores[1]["operators"].insert(0, {"use": "negative:invert", "columns": {"is_negative": "bool"}})
    # Otherwise, the stored verdicts on the originals would count for the negatives.
    assert "replaces `image`" in curate(server, scores=scores, status=2)
    assert server.take_count() == 0


@pytest.mark.integration
def test_two_recipes_at_the_same_time_pay_once(server):
    write_tar("crawl/0.tar", range(30))
    sources = [{"name": "crawl", "kind": "webdataset", "path": "crawl"}]
    has_met = threading.Event()
    respond = server._respond

    def hold_back(request):
        """Keep the first run in its requests until the second one waits for it."""
        if answer_trial(request) is None:
            has_met.wait(300)
        return respond(request)

    with chat_server(hold_back, hides_trials=False) as server.url:
        runs = []
        for name in ("first", "second"):
            recipe = save_recipe(name, sources=sources, captions=server.captions())
            with open(f"{name}.log", "w") as log:
                arguments = [sys.executable, "-m", "nextscale", "curate", recipe]
                runs.append(subprocess.Popen(arguments, stderr=log, stdout=log))
        while not any("same questions" in log.read_text() for log in Path().glob("*.log")):
            assert all(run.poll() is None for run in runs)
            time.sleep(0.05)
        has_met.set()
        assert [run.wait() for run in runs] == [0, 0]
    assert server.take_count() == 30
    assert read_captions("first") == read_captions("second")


@pytest.mark.nightly
def test_a_workspace_on_s3_pays_once(server, s3):
    write_tar("crawl/0.tar", range(4))
    # The first run only writes the tables, because each request to the store is slow.
    recipe = save_recipe("crawl", "webdataset", captions=server.captions(), workspace=s3)
    update_tables(load_recipe(recipe))
    Path("crawl/0.tar").rename("crawl/1.tar")
    curate(server, workspace=s3)
    assert server.take_count() == 4
    command("forget", "crawl.yaml", "--where", "key LIKE '%3'", "--yes", "--verify")
    assert select("SELECT count(*) FROM captions", s3) == [3]


def test_an_answer_that_arrives_during_a_save_is_stored_by_the_next_save(tmp_path, monkeypatch):
    answers = StoredAnswers(Storage(str(tmp_path)))
    write_rows = answers.store.add

    def receive(text):
        answers.add(AnswerKey("text", "subject", f"question {text}"), Answer(text, 1, "stop"), "id")

    def write_rows_while_receiving(rows):
        receive("late")  # In a run, the thread of another request does this.
        write_rows(rows)

    receive("early")
    with monkeypatch.context() as patch:
        patch.setattr(answers.store, "add", write_rows_while_receiving)
        answers.save()
    answers.save()
    assert sorted(row["text"] for row in read_answers(tmp_path)) == ["early", "late"]
