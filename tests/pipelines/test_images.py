"""The image pipeline on photographs and broken files: every row ends exactly once."""

import dataclasses
import shutil
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.operators.image.clarity import Clarity
from nextscale.operators.image.text_in_image import TextInImage
from nextscale.operators.vlm.caption import Caption
from nextscale.pipelines.checks.columns import check_rules
from nextscale.pipelines.decisions.balance import Balance
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.images import Captions, ImageDocuments, ImageRecipe
from nextscale.pipelines.recipes.sections import ScoreGroup
from nextscale.pipelines.run import check as check_recipe
from nextscale.pipelines.run import curate as run_curate
from nextscale.pipelines.sources.source import Source

SMALL = Rule(name="small", keep="least(width, height) >= 256")
SHARPEST = Rule(name="sharpest", top=0.8, by="clarity")
POOL = Pool(unit_rows=4, batch_rows=3)


def heuristics(clarity: Clarity | None = None, pool: Pool = POOL) -> ScoreGroup:
    return ScoreGroup(name="heuristics", operators=(clarity or Clarity(),), pool=pool)


@pytest.fixture
def broken(photos: Path, tmp_path: Path) -> Path:
    """Photographs and damaged files."""
    folder = tmp_path / "images"
    shutil.copytree(photos, folder)
    whole = (photos / "china.jpg").read_bytes()
    (folder / "empty.jpg").write_bytes(b"")
    (folder / "cut.jpg").write_bytes(whole[: len(whole) // 2])
    (folder / "cut.txt").write_text("half a palace")
    (folder / "text.jpg").write_text("not an image")
    (folder / "bad_sidecar.jpg").write_bytes(whole)
    (folder / "bad_sidecar.json").write_text("{")
    (folder / "no_caption.jpg").write_bytes(whole)
    (folder / "notes.md").write_text("ignored")
    return folder


def make_recipe(workspace: Path, folder: Path, **changes: Any) -> ImageRecipe:
    values: dict[str, Any] = {
        "dataset": "photos",
        "workspace": str(workspace),
        "sources": (Source(name="p", kind="folder", path=str(folder), part_rows=5),),
        "scores": (heuristics(),),
        "decide": Decide(rules=(SMALL, SHARPEST)),
        "captions": Captions(pool=POOL),
        "documents": ImageDocuments(pool=POOL),
    }
    return ImageRecipe(**(values | changes))


@pytest.fixture
def curate() -> Callable[[ImageRecipe], None]:
    def check_and_run(recipe: ImageRecipe) -> None:
        check_recipe(recipe)
        run_curate(recipe, run=materialize)

    return check_and_run


def fingerprints(workspace: Path) -> dict[str, str]:
    return {r.table: r.fingerprint for r in catalog.records(Storage(str(workspace)))}


def ran(workspace: Path) -> set[str]:
    """Return the tables that were computed since the last call."""
    storage = Storage(str(workspace))
    tables = {storage.read_json(f"runs/{name}")["table"] for name in storage.names("runs")}
    storage.remove("runs")
    return tables


def versions(workspace: Path) -> dict[str, str]:
    """Return the digest of each table's content."""
    return {record.table: record.version for record in catalog.records(Storage(str(workspace)))}


@pytest.mark.integration
@pytest.mark.promise
def test_every_file_has_exactly_one_result(tmp_path: Path, broken: Path, curate: Any) -> None:
    curate(make_recipe(tmp_path / "ws", broken))
    con = catalog.connect(Storage(str(tmp_path / "ws")))
    results = con.execute("SELECT key, status, reason, failed_stage, failed_type FROM results")
    rows = {key: rest for key, *rest in results.fetchall()}

    # There is exactly one result for each image file.
    names = {
        str(file.relative_to(broken))
        for file in broken.iterdir()
        if file.suffix in (".jpg", ".png")
    }
    [(num_results,)] = con.execute("SELECT count(*) FROM results").fetchall()
    assert num_results == len(rows) == len(names)
    assert rows.keys() == names

    # Each broken file fails with the expected stage and error type.
    failed = {key: row[2:] for key, row in rows.items() if row[0] == "failed"}
    assert failed == {
        "empty.jpg": ["probe", "empty"],
        "cut.jpg": ["probe", "truncated"],
        "text.jpg": ["probe", "unknown_format"],
        "bad_sidecar.jpg": ["index", "bad_sidecar"],
        "no_caption.jpg": ["caption", "no_caption"],
    }

    # Only failed rows have an error, and only the two rules reject rows.
    for status, reason, stage, type_ in rows.values():
        assert status in ("kept", "rejected", "failed")
        assert (stage is not None and type_ is not None) == (status == "failed")
        if status == "rejected":
            assert reason in ("small", "sharpest")
    # Of 9 valid images, all are large enough, and the best 80% are kept.
    counts = Counter(row[0] for row in rows.values())
    assert counts["rejected"] == 1
    documents = con.execute("SELECT count(*) FROM documents WHERE error IS NULL").fetchall()
    assert documents == [(counts["kept"],)]


@pytest.mark.integration
def test_only_tables_that_depend_on_a_change_are_recomputed(
    tmp_path: Path, photos: Path, curate: Any
) -> None:
    workspace = tmp_path / "ws"
    original = make_recipe(workspace, photos)
    curate(original)
    all_tables = {"samples/p", "scores/p/heuristics", "decisions/photos", "captions/photos"}
    all_tables.add("documents/photos")
    # `ran` returns the tables that were computed since its last call.
    assert ran(workspace) == all_tables
    curate(original)
    assert ran(workspace) == set()

    # Looser rules keep the scores, and give the same tables as a run in a new workspace.
    looser = dataclasses.replace(original, decide=Decide(rules=(SMALL,)))
    old_fingerprints = fingerprints(workspace)
    curate(looser)
    assert ran(workspace) == {"decisions/photos", "captions/photos", "documents/photos"}
    assert old_fingerprints["scores/p/heuristics"] == fingerprints(workspace)["scores/p/heuristics"]
    fresh = dataclasses.replace(looser, workspace=str(tmp_path / "looser"))
    curate(fresh)
    assert versions(workspace) == versions(tmp_path / "looser")

    # A new parameter of an operator recomputes its group and all later tables.
    new_operator = dataclasses.replace(original, scores=(heuristics(Clarity(short_side=128)),))
    curate(new_operator)
    assert ran(workspace) == all_tables - {"samples/p"}

    # Another number of workers recomputes nothing.
    more_workers = dataclasses.replace(
        new_operator, scores=(heuristics(Clarity(short_side=128), Pool(workers=2)),)
    )
    curate(more_workers)
    assert ran(workspace) == set()

    # Another level recomputes only the documents.
    curate(dataclasses.replace(more_workers, documents=ImageDocuments(level=512, pool=POOL)))
    assert ran(workspace) == {"documents/photos"}


@pytest.mark.integration
def test_balancing_caps_each_format_across_two_sources(
    tmp_path: Path, photos: Path, broken: Path, curate: Any
) -> None:
    sources = (
        Source(name="a", kind="folder", path=str(photos), part_rows=3),
        Source(name="b", kind="folder", path=str(broken), part_rows=100),
    )
    recipe = make_recipe(
        tmp_path / "ws",
        photos,
        sources=sources,
        decide=Decide(rules=(SMALL,), balance=Balance(by="format", cap=3)),
    )
    curate(recipe)
    con = catalog.connect(recipe.storage)
    counts = con.execute("SELECT count(*), count(DISTINCT sample_id) FROM results").fetchall()
    # Both sources have the 8 photographs, and the second has 5 more image files.
    assert counts == [(8 + 13, 8 + 13)]
    # The column `topic` has the value of `balance.by`, and each format reaches the cap of 3.
    kept = con.execute("SELECT topic, count(*) FROM results WHERE status = 'kept' GROUP BY topic")
    assert dict(kept.fetchall()) == {"JPEG": 3, "PNG": 3}


def error_of(recipe: ImageRecipe) -> str:
    with pytest.raises(ValueError) as raised:
        check_recipe(recipe)
    assert "\n" not in str(raised.value)
    return str(raised.value)


def test_mistakes_are_reported_before_any_work(tmp_path: Path, photos: Path) -> None:
    workspace = tmp_path / "ws"

    def check(**changes: Any) -> str:
        return error_of(make_recipe(workspace, photos, **changes))

    def rule(keep: str) -> Decide:
        return Decide(rules=(Rule(name="mine", keep=keep),))

    missing_source = Source(name="p", kind="folder", path=str(tmp_path / "gone"))
    assert "does not exist: check `path`" in check(sources=(missing_source,))
    assert "unknown column `clarty`: did you mean `clarity`" in check(decide=rule("clarty > 1"))
    # This rule attempts an SQL injection.
    assert "rule `mine`" in check(decide=rule("1) ok from s; copy s to 'x'; select (1"))
    # No server listens on this port.
    unreachable = Caption(engine="openai", base_url="http://127.0.0.1:9/v1", model="m", wait_s=0)
    assert "127.0.0.1:9" in check(captions=Captions(operator=unreachable))
    # Balancing needs a category, but `width` is a number.
    assert "balance.by" in check(decide=Decide(balance=Balance(by="width")))
    # A workspace cannot be below a file.
    (tmp_path / "file").write_text("")
    assert "cannot access" in error_of(make_recipe(tmp_path / "file/ws", photos))
    assert not (workspace / "samples").exists()


def test_a_prompt_may_only_name_scores_that_an_operator_writes(
    tmp_path: Path, photos: Path
) -> None:
    caption = Caption(engine="vllm", model="m", prompt="It reads {ocr_text}.", transcription=False)
    recipe = make_recipe(tmp_path, photos, captions=Captions(operator=caption))
    with pytest.raises(
        ConfigError, match="transcription names `ocr_text`, which no operator of `scores`"
    ):
        check_rules(recipe)

    # `TextInImage` writes `ocr_text`, so the same prompt is now accepted.
    ocr = ScoreGroup(name="ocr", operators=(TextInImage(),))
    check_rules(dataclasses.replace(recipe, scores=(heuristics(), ocr)))
