"""A sample keeps its id and its results when the table around it changes."""

import base64
import hashlib
import json
import random
from collections import Counter
from pathlib import Path

import pyarrow as pa
import pytest

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.run import check, curate
from nextscale.pipelines.sources import file_groups
from nextscale.pipelines.sources.formats import jsonl
from nextscale.pipelines.sources.labels import load_labels, save_labels
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.index_sources.index_sources import index_sources
from nextscale.tools.commands.cli import main
from nextscale.tools.estimate.sample import sample_sources
from nextscale.tools.init.init import create_recipe
from tests.chat_server import chat_server, completion
from tests.misbehaving_server import misbehaving_server
from tests.pipelines.small_tables import LAYOUTS, PAIRS, make_recipe, png, save_png, write_table
from tests.scenes import query


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(file_groups, "MIN_PART_ROWS", 0)  # Each new file forms a new part.
    Path("data").mkdir()


def index_by_name(recipe):
    """Update the samples, and return them by the field ``name`` of their metadata."""
    [record] = index_sources(Run(recipe))
    parts = (recipe.storage.read_table(record.path(n)) for n in range(len(record.parts)))
    rows = pa.concat_tables(parts).to_pylist()
    assert len({row["sample_id"] for row in rows}) == len(rows)
    return {json.loads(row["metadata"])["name"]: row for row in rows}


def ids_by_name(recipe):
    return {name: row["sample_id"] for name, row in index_by_name(recipe).items()}


def count_computed(recipe):
    """Curate, and return the number of rows that operators have computed in each kind of table."""
    earlier = set(recipe.storage.names("runs"))
    curate(recipe)
    counts = Counter()
    for name in set(recipe.storage.names("runs")) - earlier:
        run = recipe.storage.read_json(f"runs/{name}")
        if run["config"].get("operators"):
            counts[run["table"].partition("/")[0]] += run["rows_computed"]
    return +counts


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.promise
def test_rows_that_move_keep_their_ids_labels_and_results(layout):
    media, suffix, content = LAYOUTS[layout]
    recipe = make_recipe(media, PAIRS if media == "pair" else {"kind": suffix})
    rows = [content(number) | {"name": number} for number in range(5)]
    write_table(f"a.{suffix}", rows)
    num_groups = 2 if media in ("web", "conversation", "pair") else 1  # They get `image_hashes`.
    assert count_computed(recipe)["scores"] == 5 * num_groups
    ids = ids_by_name(recipe)
    save_labels(recipe.storage, "d", "bad", {ids[3]: True})

    # Only the samples are updated after the first move, so later tables must follow two moves.
    Path(f"data/a.{suffix}").rename(f"data/b.{suffix}")
    assert ids_by_name(recipe) == ids
    write_table(f"b.{suffix}", [rows[2], rows[1]])
    write_table(f"c.{suffix}", [rows[4], rows[3]])
    assert count_computed(recipe) == {}
    del ids[0]  # Row 0 is in neither file.
    assert ids_by_name(recipe) == ids
    assert load_labels(recipe.storage, "d", "bad") == {ids[3]: True}


def test_keys_do_not_depend_on_the_format_or_the_release():
    # A key is the first 32 hex digits of the SHA-256 of the row's content.
    expected = hashlib.sha256('{"text": "Grüße"}'.encode()).hexdigest()[:32]
    for kind in ("jsonl", "parquet"):
        write_table(f"a.{kind}", [{"text": "Grüße", "name": 0}])
        assert index_by_name(make_recipe("text", {"kind": kind}))[0]["key"] == expected


def test_lines_that_slide_into_another_part_are_not_scored_again(monkeypatch):
    monkeypatch.setattr(jsonl, "PIECE_BYTES", 200)
    rows = [{"text": f"This is text number {number}."} for number in range(20)]
    recipe = make_recipe("text", {"kind": "jsonl"})
    write_table("a.jsonl", rows)
    assert len(curate(recipe).parts) > 3

    # Deleting the first two lines moves all others, but no operator runs again.
    write_table("a.jsonl", rows[2:])
    assert count_computed(recipe) == {}


def test_the_stored_scores_of_an_edited_table_are_not_read_for_each_batch(monkeypatch):
    scores = [{"name": "g", "operators": ["minhash"], "pool": {"batch_rows": 2, "unit_rows": 4}}]
    recipe = make_recipe("text", {"kind": "jsonl"}, scores=scores)
    rows = [{"text": "word " * number, "name": number} for number in range(1, 21)]
    write_table("a.jsonl", rows)
    curate(recipe)

    # Delete the first row, and count the reads in each folder during the next run.
    write_table("a.jsonl", rows[1:])
    reads = Counter()
    read_rows = Storage.read_rows

    def count_read(storage, path, *arguments):
        reads[path.partition("/")[0]] += 1
        return read_rows(storage, path, *arguments)

    monkeypatch.setattr(Storage, "read_rows", count_read)
    curate(recipe)
    assert reads["scores"] == 1

    # The remaining rows, which have 2 to 20 words, still have their own scores.
    sql = "SELECT num_words FROM samples JOIN scores USING (sample_id) ORDER BY samples.offset"
    assert query(recipe, sql) == [(number,) for number in range(2, 21)]


def test_rows_with_equal_media_keep_their_own_ids():
    recipe = make_recipe("text", {"kind": "jsonl"})
    rng = random.Random(0)
    files = {name: [] for name in "abc"}
    previous_ids = {}
    # Each step adds three rows with the text "x" or "y", and moves and deletes others.
    for step in range(8):
        source, target = rng.sample(sorted(files), 2)
        files[target] += [{"text": rng.choice("xy"), "name": 3 * step + n} for n in range(3)]
        files[target] += files[source][:1]
        del files[source][:2]  # One row has moved, and the other is deleted.
        rng.shuffle(files[target])
        for name in (source, target):
            write_table(f"{name}.jsonl", files[name])

        # Every row is indexed, and each row that existed before keeps its id.
        ids = ids_by_name(recipe)
        assert ids.keys() == {row["name"] for rows in files.values() for row in rows}
        assert all(ids[name] == previous_ids[name] for name in ids.keys() & previous_ids.keys())
        previous_ids = ids


def test_correcting_one_of_several_captions_of_an_image_keeps_all_ids():
    recipe = make_recipe("image", {"kind": "parquet"})
    rows = [{"image": png(0), "caption": f"Caption {n}.", "name": n} for n in range(3)]
    write_table("a.parquet", rows)
    ids = ids_by_name(recipe)
    write_table("a.parquet", [rows[2] | {"caption": "Corrected."}, *rows[:2]])
    assert ids_by_name(recipe) == ids


def test_a_column_of_row_numbers_does_not_move_the_ids_of_captions():
    recipe = make_recipe("image", {"kind": "parquet"})

    def ids_of(captions):
        rows = [{"image": png(0), "caption": text, "name": n} for n, text in enumerate(captions)]
        write_table("a.parquet", rows)
        return {row["caption"]: row["sample_id"] for row in index_by_name(recipe).values()}

    before = ids_of(["Wrong.", "Good.", "Third."])
    # Deleting the first row renumbers the others, but their captions keep their ids.
    assert ids_of(["Good.", "Third."]).items() < before.items()
    write_table("a.parquet", [{"image": png(0), "caption": "Edited.", "name": "new"}])
    assert ids_by_name(recipe)["new"] not in before.values()  # It could be either row.


@pytest.mark.parametrize("other_file", ["a.jsonl", "0.jsonl"])
def test_a_missing_or_repeated_key_never_replaces_a_sample(other_file):
    """The bad rows precede the original, in the same file or in one that sorts earlier."""
    recipe = make_recipe("text", {"kind": "jsonl", "key_column": "id"})
    original = {"id": 7, "text": "The original.", "name": "original"}
    write_table("a.jsonl", [original])
    first_id = ids_by_name(recipe)["original"]
    # The key 7.0 repeats the key 7. The other four values are not valid keys.
    keys = {"repeat": 7.0, "null": None, "blank": " ", "list": [7], "true": True}
    bad_rows = [{"id": key, "text": "Another.", "name": name} for name, key in keys.items()]
    bad_rows.append({"text": "Another.", "name": "missing"})
    write_table(other_file, [*bad_rows, original] if other_file == "a.jsonl" else bad_rows)

    rows = index_by_name(recipe)
    kept = rows.pop("original")
    assert (kept["sample_id"], kept["key"], kept["error"]) == (first_id, "7", None)
    assert rows.pop("repeat")["error"]["message"].startswith(f"{other_file}#0: another row has")
    # These are the four invalid keys and the row without a key.
    assert [row["error"]["type"] for row in rows.values()] == ["no_key"] * 5

    # Once the original is deleted, the row with the repeated key takes over its id.
    write_table("a.jsonl", bad_rows if other_file == "a.jsonl" else [])
    successor = index_by_name(recipe)["repeat"]
    assert (successor["sample_id"], successor["error"]) == (first_id, None)


def test_a_wrong_key_column_stops_before_any_work():
    write_table("a.jsonl", [{"uid": "x", "text": "A text."}])
    with pytest.raises(ConfigError, match=r"a\.jsonl#0 has no metadata `id`.* one of uid$"):
        check(make_recipe("text", {"kind": "jsonl", "key_column": "id"}))
    with pytest.raises(ConfigError, match="`key_column` is for tables and tars"):
        make_recipe("image", {"kind": "folder", "key_column": "id"})


def test_paid_answers_follow_a_sample_that_was_rejected_when_it_moved():
    write_table("a.parquet", [{"image": png(n), "name": n} for n in range(2)])
    requests = []

    def respond(body):
        requests.append(body)
        return 200, completion("A pattern of coloured squares.")

    with chat_server(respond) as url:
        captions = {"operator": {"engine": "openai", "base_url": url, "model": "seer"}}
        recipe = make_recipe("image", {"kind": "parquet"}, captions=captions)
        curate(recipe)

        # Move the table, run with a rule that rejects the second row, and then run without it.
        Path("data/a.parquet").rename("data/b.parquet")
        rules = {"rules": [{"name": "first", "keep": "table_row = 'b.parquet#0'"}]}
        curate(make_recipe("image", {"kind": "parquet"}, captions=captions, decide=rules))
        assert curate(recipe).num_rows == 2
    # Each of the two images was captioned only once, in the first run.
    assert len(requests) == 2


def test_rows_that_move_are_not_downloaded_again():
    with misbehaving_server({f"/{n}.png": png(n) for n in range(3)}) as server:
        rows = [{"url": f"{server.url}/{n}.png", "caption": "Old.", "name": n} for n in range(3)]
        downloads = {"operator": {"allow_private": True, "robots": False}}
        recipe = make_recipe("image", {"kind": "parquet"}, downloads=downloads)
        write_table("a.parquet", rows)
        curate(recipe)

        # Row 0 is deleted, row 1 moves up, and row 2 moves to another file with a new caption.
        write_table("a.parquet", rows[1:2])
        write_table("b.parquet", [rows[2] | {"caption": "New."}])
        assert count_computed(recipe)["scores"] == 0
    assert server.requests == {f"/{n}.png": 1 for n in range(3)}
    results = query(recipe, "SELECT table_row, caption, status FROM results ORDER BY 1")
    assert results == [("a.parquet#0", "Old.", "kept"), ("b.parquet#0", "New.", "kept")]


@pytest.mark.parametrize("key_column", ["", "name"])
def test_only_a_new_prompt_generates_a_new_image(key_column):
    prompts = []

    def respond(body):
        prompts.append(body["prompt"])
        image = {"b64_json": base64.b64encode(png(len(prompts))).decode()}
        return 200, json.dumps({"data": [image]}).encode()

    with chat_server(respond) as url:
        source = {"kind": "parquet", "image_column": "", "key_column": key_column}
        recipe = make_recipe(
            "image", source, generate={"operator": {"base_url": url, "model": "m"}}
        )
        write_table("a.parquet", [{"caption": text, "name": text} for text in "abc"])
        index_by_name(recipe)

        # Row a is deleted, row b moves up, and row c gets the new prompt "d".
        write_table("a.parquet", [{"caption": "b", "name": "b"}, {"caption": "d", "name": "c"}])
        assert all(row["uri"].startswith("workspace:") for row in index_by_name(recipe).values())
    # Each of the four prompts was sent exactly once.
    assert sorted(prompts) == list("abcd")


@pytest.mark.parametrize("image", [save_png, png])
def test_equal_records_with_several_turns_stay_separate_conversations(image):
    # Turn 1 edits image0 into image1, and turn 2 edits image1 into image2.
    record = {f"image{n}": image(n) for n in range(3)} | {"text1": "Mix.", "text2": "Stir."}
    write_table("a.parquet", [record, record])
    columns = {"images": ["image{previous}", "image{turn}"], "instruction": "text{turn}"}
    recipe = make_recipe("pair", {"kind": "pairs", "columns": columns})
    curate(recipe)
    # Each record becomes one document with two turns.
    assert query(recipe, "SELECT len(sample_ids), error FROM documents") == [(2, None)] * 2
    # The instruction of a forgotten turn must not remain in the metadata of the others.
    assert query(recipe, "SELECT DISTINCT metadata FROM samples") == [(None,)]


def test_an_estimate_uses_the_ids_of_the_run():
    # Each image appears twice, so equal keys must get different ids.
    write_table("a.parquet", [{"image": png(n // 2), "name": n} for n in range(4)])
    recipe = make_recipe("image", {"kind": "parquet"})
    # The estimate samples all 4 rows, with the seed 0.
    assert sorted(sample_sources(recipe.sources, 4, 0).ids) == sorted(ids_by_name(recipe).values())


def test_init_suggests_a_column_that_is_unique_across_files():
    # The column `id` is only unique within each file.
    for name in "ab":
        rows = [{"id": n, "user_id": f"u{name}{n}", "doc_id": f"{name}{n}"} for n in range(2)]
        write_table(f"{name}.jsonl", [row | {"text": "A text."} for row in rows])
    path, notes = create_recipe("texts", "data", offline=True)
    assert any(note.startswith("`doc_id` is unique") for note in notes)

    # The new recipe contains the suggestion as a comment, which works once it is enabled.
    path.write_text(path.read_text().replace("# key_column", "key_column"))
    assert nextscale.load_recipe(path).sources[0].key_column == "doc_id"


@pytest.mark.parametrize(
    "command",
    [
        "curate",
        "pack",
        "forget --where true",
        "workspace gc --days 0",
    ],
)
def test_a_workspace_in_the_old_format_is_refused_and_left_untouched(command, capsys):
    write_table("a.jsonl", [{"text": "A text."}])
    path, _ = create_recipe("texts", "data", offline=True)
    storage = nextscale.load_recipe(path).storage
    storage.write_json("samples/other/_table.json", {"format": 1, "parts": [], "metadata": {}})
    storage.write("samples/other/_parts/other-00000-0123456789ab.pq", b"An earlier version.")
    before = Storage(".").find()
    # Exit status 2 means that the command is refused.
    assert main([*command.split(), str(path)]) == 2
    [message] = capsys.readouterr().err.splitlines()
    assert "has the format 1" in message
    assert Storage(".").find() == before
