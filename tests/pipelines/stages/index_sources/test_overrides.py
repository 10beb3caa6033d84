"""People's overrides, from a file and from Python, where they meet other features."""

import hashlib
import re
import shutil
from contextlib import closing
from pathlib import Path

import pyarrow.parquet as pq
import pytest
from PIL import Image

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import sample_id
from nextscale.infra.store.part_files import PARQUET_SUFFIXES
from nextscale.infra.tables.records import load_record, runs_of
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.index_sources.index_sources import index_sources
from nextscale.pipelines.stages.score.score import score
from nextscale.pipelines.summary import counts
from nextscale.tools.commands.cli import main
from nextscale.tools.forget.forget import Request, forget_samples
from nextscale.tools.reports.explore.views import Explorer, GridQuery
from tests.chat_server import chat_server, completion
from tests.pipelines.modality_files import MODALITIES, add_image, write_recipe
from tests.pipelines.projects import save_image
from tests.scenes import query

KEPT = ("kept", None)
RESCUED = ("kept", "override")
DROPPED = ("rejected", "override")
CAPTION = "Sure, ohwx ohwx ohwx ohwx ohwx ohwx.jpg"  # Checks and cleaning would not leave it.
NOTHING = {"rules": [{"name": "nothing", "keep": "false"}]}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()


def open_images(names, *lines, **sections):
    for name in names:
        add_image(name, None)
    Path("overrides.csv").write_text("\n".join(lines), encoding="utf-8-sig")
    defaults = {"overrides": "overrides.csv", "duplicates": None, "documents": {"level": 64}}
    return nextscale.open(write_recipe("image", **defaults | sections))


def curate(dataset):
    """Return status and reason by file name."""
    dataset.curate()
    rows = query(dataset.recipe, "SELECT key, status, reason FROM results")
    return {key.removesuffix(".png"): (status, reason) for key, status, reason in rows}


def texts(dataset):
    rows = query(dataset.recipe, "SELECT unnest(segments).text FROM documents")
    return {text for (text,) in rows if text}


def test_overrides_outrank_all_kinds_of_rules(caplog):
    # Without overrides, `a` fails for its gate, `b` for its rank, and `c` or `d` for the cap.
    rules = [
        {"name": "gated", "keep": "width > 0"},
        {"name": "best", "top": 0.8, "by": "if(key = 'b.png', 0, 1)"},
    ]
    balance = {"by": "if(key IN ('c.png', 'd.png'), 'capped', NULL)", "cap": 1}
    dataset = open_images(
        # These are the names of the images. The next arguments are the lines of overrides.csv.
        [*"abcdef", "gone"],
        "sample,decision,caption",
        "gone.png,keep",
        *(f"{name}.png, keep" for name in "abcd"),
        f"{sample_id('s', 'e.png')},drop,",
        scores=[{"name": "first", "gate": "key <> 'a.png'", "operators": ["clarity"]}],
        probe={"crop_bars": True},
        decide={"rules": rules, "balance": balance},
        # This caption rule rejects every sample without an override.
        captions=NOTHING,
    )
    dataset.curate()
    Path("data/gone.png").unlink()
    rejected = {"e": DROPPED, "f": ("rejected", "nothing")}
    assert curate(dataset) == dict.fromkeys("abcd", RESCUED) | rejected
    assert texts(dataset) == {f"The image {name}." for name in "abcd"}
    rows = dataset.df()

    # `a` to `d` are used once each, and `a` and `b` still list the rules that they failed.
    assert list(rows.repeats) == [1, 1, 1, 1, 0, 0]
    assert [failed[0] for failed in rows.failed_rules[:2]] == ["gated:missing", "best"]

    # Another run counts the dropped image, and warns about the line without a sample.
    caplog.clear()
    assert dataset.curate().funnel["rejected override"] == 1
    assert "overrides.csv, line 2: `gone.png` matches no" in caplog.text
    assert main(["explain", "d.yaml", "e.png"]) == 0


def test_a_kept_sample_of_the_second_source_passes_the_gate():
    # Both sources contain a.png. The rule rejects both samples before their image is read.
    sources = [{"name": name, "kind": "folder", "path": "data"} for name in "st"]
    rules = [{"name": "named", "keep": "key <> 'a.png'"}]
    line = f"{sample_id('t', 'a.png')},keep"
    run = Run(open_images("a", line, sources=sources, decide={"rules": rules}).recipe)
    tables_by_source = score(run, index_sources(run)).groups
    num_scored = {name: scores.num_rows for name, [scores] in tables_by_source.items()}
    assert num_scored == {"s": 0, "t": 1}


@pytest.mark.parametrize("line", ["a.png", "a.png,kepe", "a.png,keep,red, round", 'a.png,keep,"x'])
def test_a_malformed_line_stops_the_run_before_any_work(line):
    with pytest.raises(ConfigError, match=r"overrides\.csv(, line 3: |: line 3 has a quote)"):
        # The file has a valid line, an empty line, and then the malformed one.
        open_images("a", "a.png,keep", "", line).curate()
    assert not Path("workspace/samples").exists()


@pytest.mark.nightly
@pytest.mark.usefixtures("without_summaries")
def test_a_key_of_two_sources_is_ambiguous_and_the_file_wins_over_labels(s3, caplog):
    # The images differ, because a drop would also reach a copy in the other source.
    save_image("other/a.png", 9, caption="Another image.")
    paths = {"s": "other", "t": "data"}
    sources = [{"name": name, "kind": "folder", "path": path} for name, path in paths.items()]
    id_ = sample_id("t", "a.png")

    # Both sources contain a.png. The file drops it by its ambiguous key, and by its id in `t`.
    dataset = open_images("a", "a.png,drop", f"{id_},drop", sources=sources, workspace=s3)
    # Ignoring the first line would keep an image that a person has dropped.
    choices = f"{sample_id('s', 'a.png')} for source s or {id_} for source t"
    with pytest.raises(ConfigError, match=f"line 1: `a.png` matches 2 samples: .*{choices}"):
        dataset.curate()
    Path("overrides.csv").write_text(f"sample,decision\n{id_},drop")
    dataset.curate()
    # These labels name an unknown sample, and the sample that the file drops.
    dataset.keep("typo.png", id_)
    dataset.curate()
    # The id has no effect on source `s`, and the file's line wins for source `t`.
    assert list(dataset.df().status) == ["kept", "rejected"]
    for pattern in ("`typo.png` matches no", f"line 2: `{id_}` .*replaces"):
        assert re.search(pattern, caplog.text)


@pytest.mark.usefixtures("without_summaries")
def test_a_dropped_image_stays_out_if_a_new_source_makes_its_key_ambiguous(caplog):
    save_image("other/a.png", 9, caption="Another image.")
    paths = {"t": "data", "s": "other"}
    sources = [{"name": name, "kind": "folder", "path": path} for name, path in paths.items()]
    open_images("a", "a.png,drop", sources=sources[:1]).curate()
    dataset = open_images("", "a.png,drop", sources=sources)
    dataset.curate()
    rows = query(dataset.recipe, "SELECT source, status FROM results")
    assert dict(rows) == {"s": "kept", "t": "rejected"}
    assert "`a.png` matches 2 " in caplog.text


@pytest.mark.integration
@pytest.mark.usefixtures("without_summaries")
def test_a_copy_replaces_neither_a_kept_nor_a_dropped_original():
    rule = {"name": "copy", "keep": "NOT (exact_duplicate OR perceptual_duplicate)"}
    dataset = open_images("abc", duplicates={"prefer": ["width"]}, decide={"rules": [rule]})
    # `a` becomes a resized copy of `c`, and is preferred for its width.
    shutil.copy("data/a.png", "data/c.png")
    with Image.open("data/c.png") as image:
        image.resize((300, 300)).save("data/a.png")
    assert curate(dataset)["c"] == ("rejected", "copy")

    # Keeping the copy does not reject the original.
    dataset.recaption("a.png", CAPTION)
    dataset.keep("c.png")
    assert curate(dataset) == {"a": RESCUED, "b": KEPT, "c": RESCUED}
    assert texts(dataset) == {CAPTION, "The image b.", "The image c."}
    assert query(dataset.recipe, "SELECT key FROM results WHERE len(failed_rules) > 0") == [
        ("c.png",)
    ]

    # Dropping the original also drops the copy.
    dataset.undo("c.png")
    dataset.drop("a.png")
    assert curate(dataset) == {"a": DROPPED, "b": KEPT, "c": DROPPED}


@pytest.mark.usefixtures("without_summaries")
def test_a_correction_replaces_a_models_caption_and_recomputes_one_row():
    generated_caption = "A pattern of coloured spots fills the image."
    with chat_server(lambda body: (200, completion(generated_caption))) as url:
        operator = {"engine": "openai", "base_url": url, "model": "seer"}
        dataset = open_images("abcd", captions={"operator": operator})
        storage = dataset.recipe.storage
        dataset.curate()
        old_records = [load_record(storage, f"{kind}/d") for kind in ("captions", "documents")]

        # The correction makes the dataset outdated until it is curated again.
        dataset.recaption("a.png", CAPTION)
        with pytest.raises(ConfigError, match="curate"):
            dataset.export()
        dataset.curate()

        # The latest run computed one row per table. Part 1, with images `c` and `d`, is unchanged.
        for old_record in old_records:
            _, run = next(runs_of(storage, old_record.table))
            assert run["rows_computed"] == 1
            assert load_record(storage, old_record.table).parts[1] == old_record.parts[1]

        # The correction stays with its image when a new image comes before it.
        add_image("0", None)
        dataset.curate()
        assert list(dataset.df().caption) == [generated_caption, CAPTION, *[generated_caption] * 3]

        # Undoing the correction restores the model's caption.
        dataset.undo("a.png")
        assert curate(dataset)["a"] == KEPT
        assert texts(dataset) == {generated_caption}


def test_blocked_and_unusable_samples_stay_out_with_a_message(caplog):
    add_image("a", None)
    # Overrides try to keep `a`, which is on the blocklist, and `b`, which has no caption.
    Path("md5.txt").write_text(hashlib.md5(Path("data/a.png").read_bytes()).hexdigest())
    dataset = open_images("bc", "a.png,keep", "b.png,keep", blocklist={"md5": "md5.txt"})
    Path("data/b.txt").unlink()
    assert curate(dataset)["b"] == ("failed", "caption:no_caption")
    assert texts(dataset) == {"The image c."}
    for stage in ("blocklist", "caption"):
        assert f"overrides cannot keep 1 of their samples: {stage}:" in caplog.text


def tables_with_caption():
    files = [path for path in Path("workspace").rglob("*") if path.suffix in PARQUET_SUFFIXES]
    return {file.parts[1] for file in files if CAPTION in str(pq.read_table(file).to_pylist())}


@pytest.mark.nightly
@pytest.mark.parametrize("modality", MODALITIES)
def test_overrides_work_in_each_modality_until_the_sample_is_forgotten(
    modality, request, monkeypatch
):
    monkeypatch.setattr(counts, "MAX_EXACT_ROWS", 0)  # Reports then read a subset.
    add_sample = MODALITIES[modality][0]
    for name in "ab":
        add_sample(name, request)
    dataset = nextscale.open(write_recipe(modality, decide=NOTHING))
    dataset.curate()

    # The rule rejects all samples, so only the sample with a `keep` gets a document.
    first_sample, *_, last_sample = dataset.df().itertuples()
    dataset.keep(first_sample.key)
    dataset.drop(last_sample.sample_id)
    dataset.curate()
    assert query(dataset.recipe, "SELECT sample_ids FROM documents") == [
        ([first_sample.sample_id],)
    ]

    # When the explorer sorts by doubt, the two overridden samples come last.
    with closing(Explorer(dataset.recipe)) as explorer:
        tiles = explorer.grid(GridQuery(doubtful="1"))["tiles"]
    assert {tile.outcome for tile in tiles[-2:]} == {"kept: override", "rejected: override"}

    # Only these modalities have captions that can be corrected.
    if modality in ("image", "video", "pair"):
        dataset.recaption(first_sample.key, CAPTION)
        dataset.curate()
        assert texts(dataset) == {CAPTION} == set(dataset.df("status = 'kept'").caption)
        assert tables_with_caption() >= {"labels", "samples", "documents"}
        export = Path(dataset.export("folder").path)
        assert any(CAPTION in file.read_text() for file in export.rglob("*.jsonl"))
    else:
        with pytest.raises(ConfigError, match="no captions"):
            dataset.recaption(first_sample.key, CAPTION)

    # An override cannot restore a forgotten sample.
    where = f"sample_id = '{first_sample.sample_id}'"
    assert main(["forget", "d.yaml", "--where", where, "--verify", "--yes", "--keep-copies"]) == 0
    assert not tables_with_caption()
    dataset.keep(first_sample.key)
    funnel = dataset.curate().funnel
    assert (funnel["kept"], funnel["rejected override"]) == (0, 1)


def test_doubtful_decisions_are_those_that_a_small_change_would_reverse():
    rules = [
        {"name": "narrow", "keep": "key = 'e.png' OR width > 300"},
        {"name": "named", "keep": "key <> 'f.png'"},
        {"name": "wide", "top": 0.75, "by": "-width"},
    ]
    dataset = open_images("abcdef", decide={"rules": rules})
    for name, width in zip("abcdef", (400, 295, 310, 420, 301, 302), strict=True):
        Image.new("RGB", (width, 300)).save(f"data/{name}.png")
    dataset.curate()
    with closing(Explorer(dataset.recipe)) as explorer:
        tiles = explorer.grid(GridQuery(doubtful="1"))["tiles"]
    # `a` is at the cut-off of `wide`, and `b` to `e` are 5, 10, 20 and 99 pixels from a limit. No
    # change of a number would keep `f`.
    assert [tile.preview.key[0] for tile in tiles] == list("abcdef")


@pytest.mark.usefixtures("without_summaries")
def test_each_run_names_the_overrides_that_have_lost_their_sample(capsys):
    def warnings_of_run():
        capsys.readouterr()
        dataset.curate()
        return "\n".join(re.findall(".*(?:have lost| key `).*", capsys.readouterr().err))

    dataset = open_images("abcd")
    dataset.curate()
    dataset.keep("a.png")  # A drop would still reach copies.
    dataset.drop("b.png", "c.png")
    assert not warnings_of_run()

    # One image is deleted, and another one is taken down. The old `samples` then expire.
    Path("data/a.png").unlink()
    assert forget_samples(dataset.recipe, Request(where="key = 'b.png'"))
    first_warnings = warnings_of_run()
    lost_id = sample_id("s", "a.png")
    assert "1 overrides" in first_warnings
    assert re.search(rf"keep {lost_id}.* key `a\.png`", first_warnings)
    assert main(["workspace", "gc", "-w", dataset.recipe.workspace, "--days", "0"]) == 0
    assert warnings_of_run() == first_warnings

    dataset.undo(lost_id)
    assert not warnings_of_run()
    assert curate(dataset)["c"] == DROPPED
