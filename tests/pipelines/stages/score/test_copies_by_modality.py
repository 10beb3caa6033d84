"""Copies of other samples and of benchmarks, in edits, clips, pages, conversations and texts."""

import json
import shutil
from pathlib import Path

import av
import pytest
from PIL import Image, ImageFilter, ImageOps

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import decode
from tests.pipelines import projects
from tests.tools.init.starter_data import write_pan

pytestmark = pytest.mark.usefixtures("data_folder")


MORNING = (
    "After I have fed the cat, I make a small cup of strong coffee and drink it at the table. "
    "The street is still quiet at this hour, and only the baker across the road has opened his "
    "shop. Later the children walk to school, buses stop in front of our house, and my neighbour "
    "takes her old dog to the park by the river."
)
EVENING = (
    "When the sun has set behind the hills, we carry our chairs into the garden and light a fire. "
    "Somebody always brings a guitar, although nobody remembers more than two songs. We roast "
    "potatoes, talk about the harvest, and watch for shooting stars until it gets too cold to "
    "stay outside any longer."
)
COPY_RULE = {"decide.rules": [{"name": "duplicate", "keep": "NOT exact_duplicate"}]}
CHEAP_CLIPS = {
    "scores": [{"name": "s", "operators": ["clip_hash"]}],
    "frames.flow.method": "dis",
    "documents.level": 64,
}
CHEAP_EDITS = {
    "scores": [{"name": "s", "operators": ["perceptual_hash"]}],
    "decide.rules": [projects.COPY_RULE],
    "documents.level": 64,
}


@pytest.fixture(scope="module")
def image_folder(photos, tmp_path_factory):
    """0.png to 5.png, which have a square at different places, and smaller JPEG copies."""
    folder = tmp_path_factory.mktemp("images")
    photo = Image.fromarray(decode((photos / "coffee.png").read_bytes()).rgb)
    for number in range(6):
        image = photo.copy()
        image.paste("blue", (30 + 80 * number, 40, 70 + 80 * number, 80))
        image.save(folder / f"{number}.png", compress_level=1)
        image.resize((450, 300)).save(folder / f"{number}.jpg", quality=70)
    return folder


@pytest.fixture
def images(image_folder, data_folder):
    shutil.copytree(image_folder, "data", dirs_exist_ok=True)


def write_rows(rows):
    Path("data/rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def edit(name, inputs, instruction, output):
    return {
        "name": name,
        "input_images": inputs,
        "instruction": instruction,
        "output_image": output,
    }


def results(recipe, column="reason"):
    """Return the field `name` and a column of the results, for each sample."""
    query = (
        f"SELECT s.metadata ->> 'name', r.{column} FROM results r JOIN samples s USING (sample_id)"
    )
    return nextscale.connect(recipe).sql(f"{query} ORDER BY ALL").fetchall()


def benchmark_sections(**settings):
    operator = {"use": "reference_images", "paths": ["benchmark.jpg"], **settings}
    return {
        "scores": [
            {"name": "hashes", "operators": ["perceptual_hash"]},
            {"name": "benchmarks", "operators": [operator]},
        ],
        "duplicates": None,
        "decide.rules": [{"name": "benchmark", "keep": "reference IS NULL"}],
    }


def test_edits_are_copies_only_if_inputs_instruction_and_output_match(curate_starter, images):
    Image.open("data/0.png").filter(ImageFilter.GaussianBlur(0.6)).save("data/soft.png")

    # An edit has a name, inputs, an instruction and an output. 0.jpg is a smaller copy of 0.png.
    distinct_edits = [
        edit("original", ["0.png"], "Move it.", "1.png"),
        edit("other input", ["2.png"], "Move it.", "1.png"),
        edit("other small input", ["3.jpg"], "Move it.", "1.jpg"),
        edit("degraded input", ["soft.png"], "Move it.", "1.png"),
        edit("other instruction", ["0.png"], "Shift it.", "1.png"),
        edit("other output", ["0.png"], "Move it.", "2.png"),
        edit("reversed", ["1.png"], "Move it.", "0.png"),
        edit("two inputs", ["0.png", "2.png"], "Move it.", "1.png"),
        edit("other order", ["2.jpg", "0.jpg"], "Move it.", "1.jpg"),
        edit("other second input", ["0.jpg", "3.jpg"], "Move it.", "1.jpg"),
    ]
    copies = [
        edit("original", ["0.png"], "move  it", "1.png"),
        edit("smaller", ["0.jpg"], "Move it.", "1.jpg"),
        edit("two smaller inputs", ["0.jpg", "2.jpg"], "Move it.", "1.jpg"),
    ]
    write_rows(distinct_edits + copies)
    recipe, *_ = curate_starter("pairs")
    kept = {(row["name"], None) for row in distinct_edits}
    assert set(results(recipe)) == kept | {(row["name"], "duplicate") for row in copies}

    # With another instruction, the smaller edit is no longer a copy.
    copies[1]["instruction"] = "Push it."
    write_rows(distinct_edits + copies)
    recipe, *_ = curate_starter("pairs")
    assert ("smaller", None) in results(recipe)


@pytest.mark.parametrize("has_groups", [False, True])
def test_the_longest_copy_of_a_session_stays_in_one_document(curate_starter, images, has_groups):
    turns = [edit("", [f"{n}.png"], f"Take step {n}.", f"{n + 1}.png") for n in range(5)]
    write_rows(turns[:1])
    # This single edit is kept at first, but must not split a session later.
    _, reasons, _ = curate_starter("pairs", CHEAP_EDITS)
    assert [*reasons.values()] == [None]

    # The sessions have 1, 3 and 5 turns, and the longest one occurs three times.
    sessions = [turns[:1], turns[:3], turns, turns, turns]
    # The table has either one row per turn with a session column, or one row per session.
    prefix = "" if has_groups else "turns.{previous}."
    columns = {"images": [f"{prefix}input_images", f"{prefix}output_image"]}
    columns["instruction"] = f"{prefix}instruction"
    rows = []
    for number, session in enumerate(sessions):
        if has_groups:
            columns |= {"group": "session", "turn": "step"}
            rows += [turn | {"session": number, "step": n} for n, turn in enumerate(session)]
        else:
            rows.append({"turns": session})
    write_rows(rows)
    source = {"name": "mine", "kind": "pairs", "path": "data", "columns": columns}
    # Exactly one document remains.
    *_, [segments] = curate_starter("pairs", CHEAP_EDITS | {"sources": [source]})
    # Each turn has three segments: the input, the instruction and the output.
    assert [segment["text"] for segment in segments[1::3]] == [f"Take step {n}." for n in range(5)]


@pytest.mark.integration
@pytest.mark.parametrize("media", ["texts", "web"])
def test_the_longest_of_similar_texts_stays(curate_starter, images, media):
    # The long text occurs twice, and has one more word than the short one.
    texts = [("long", f"{MORNING} Share")] * 2 + [("other", EVENING), ("short", MORNING)]
    if media == "texts":
        write_rows({"name": name, "text": text} for name, text in texts)
    else:
        write_rows(
            {"name": name, "texts": [text, None], "images": [None, "0.png"]} for name, text in texts
        )
    recipe, *_ = curate_starter(media)
    # Each result has the text's name, and the reason for its rejection or None.
    assert results(recipe) == [
        ("long", "duplicate"),
        ("long", None),
        ("other", None),
        ("short", "duplicate"),
    ]


@pytest.mark.integration
def test_conversations_are_copies_only_if_texts_and_images_match(curate_starter, images):
    shutil.copy("data/0.png", "data/renamed.png")
    chat = {"name": "a", "image": "0.png", "question": "What is in <image>?", "answer": "A cup."}
    changes = [
        {"image": "renamed.png"},
        {"name": "b", "image": "1.png"},
        {"name": "c", "answer": "Tea."},
    ]
    write_rows([chat, *(chat | change for change in changes)])
    recipe, *_ = curate_starter("conversations")
    # Both conversations `a` have the same bytes, so one is a copy. None means kept.
    assert results(recipe) == [("a", "duplicate"), ("a", None), ("b", None), ("c", None)]


@pytest.mark.integration
def test_equal_spans_of_equal_videos_are_exact_copies(curate_starter, photo):
    write_pan("a", photo, 0, 12)
    shutil.copy("data/a.mp4", "data/b.mp4")
    write_pan("other", ImageOps.flip(photo), 0, 12)
    changes = {"duplicates.exact": True, "frames.every_s": 3}
    _, reasons, _ = curate_starter("videos", CHEAP_CLIPS | COPY_RULE | changes)
    copies = [key for key, reason in reasons.items() if reason == "duplicate"]
    # Each of the three videos has two clips, and each span of `a` and `b` is kept once.
    assert [*reasons.values()].count(None) == 4
    assert len({key.removeprefix("a").removeprefix("b") for key in copies}) == 2
    assert not any(key.startswith("other") for key in copies)


def test_any_image_of_an_edit_matches_a_benchmark(curate_starter, images):
    shutil.copy("data/5.jpg", "benchmark.jpg")
    write_rows(
        [
            edit("clean", ["0.png"], "Move it.", "1.png"),
            edit("input", ["5.jpg"], "Move it.", "1.jpg"),
            edit("missing", ["missing.png"], "Move it.", "1.png"),
            edit("output", ["0.png"], "Move it.", "5.png"),
            edit("second input", ["0.png", "5.png"], "Move it.", "1.png"),
        ]
    )
    recipe, _, documents = curate_starter("pairs", benchmark_sections(by=["file", "hash"]))
    methods = [method for _, method in results(recipe, "reference_by")]
    # The results are sorted by name. Only the JPEG has the same bytes as the benchmark.
    assert methods == [None, "file", None, "hash", "hash"]
    # Only the edit `clean` becomes a document.
    assert len(documents) == 1


@pytest.mark.integration
def test_a_frame_of_a_clip_matches_a_benchmark(curate_starter, photo, photos):
    write_pan("cup", photo, 0, 6, bar=48)
    write_pan("cat", Image.open(photos / "chelsea.png"), 0, 6, bar=48)
    Path("data/damaged.mp4").write_bytes(b"This is not a video.")

    # The benchmark is an arbitrary frame of the clip with the cup.
    with av.open("data/cup.mp4") as video:
        list(video.decode(video=0))[10].to_image().save("benchmark.jpg")
    changes = CHEAP_CLIPS | {"clips.shots": None}
    _, reasons, _ = curate_starter("videos", changes | benchmark_sections())
    assert (reasons["cup.mp4"], reasons["cat.mp4"]) == ("benchmark", None)

    # A frame is not a file, so it cannot be matched by its bytes.
    with pytest.raises(ConfigError, match="add `hash`"):
        curate_starter("videos", changes | benchmark_sections(by=["file"]))
