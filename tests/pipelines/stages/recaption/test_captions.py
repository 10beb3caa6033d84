"""Captions by a hostile endpoint, and rules for captions, from sources to the report."""

import base64
import dataclasses
import hashlib
import json
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import column
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.operators.operator import Operator
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.judge import Judge
from nextscale.pipelines.checks.columns import check_rules
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.images import Captions, ImageRecipe
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.recipes.sections import ScoreGroup
from nextscale.pipelines.run import check, curate
from nextscale.pipelines.stages.context import Curated
from nextscale.pipelines.stages.recaption.images import caption_phase
from nextscale.tools.forget.forget import forget
from nextscale.tools.forget.removal import select_samples
from nextscale.tools.reports.report import write_report
from tests.chat_server import chat_server
from tests.pipelines.stages.recaption.example_captions import HOSTILE_CAPTIONS, SCRIPT

TableAction = Callable[[Storage, Phase], TableRecord]


@dataclasses.dataclass(frozen=True)
class TextSimilarity(Operator):
    """Replaces a model: the score depends on the length of the text."""

    reads: ClassVar[tuple[str, ...]] = ("image", "text", "error")
    writes: ClassVar[pa.Schema] = pa.schema(
        [column("text_similarity", pa.float32(), "0..1", "a score of the new text")]
    )
    version: ClassVar[int] = 1

    of: str = "caption"

    def __call__(self, batch: pa.Table) -> pa.Table:
        pairs = zip(batch["image"].to_pylist(), batch["text"].to_pylist(), strict=True)
        scores = [None if i is None or t is None else len(t) % 97 / 97 for i, t in pairs]
        return batch.append_column(self.writes.field(0), pa.array(scores, pa.float32()))


def caption_all(recipe: ImageRecipe, run: TableAction, **captions: Any) -> TableRecord:
    """Create all tables up to the documents, and return the record of the captions."""
    rules = Decide(rules=(Rule(name="small", keep="least(width, height) >= 128"),))
    curate(dataclasses.replace(recipe, decide=rules, captions=Captions(**captions)), run=run)
    record = load_record(recipe.storage, "captions/mixed")
    assert record is not None
    return record


def openai(url: str, **settings: Any) -> Caption:
    values = {"model": "m", "concurrency": 1, **settings}
    return Caption(engine="openai", base_url=url, **values)


@pytest.mark.integration
def test_hostile_answers_are_treated_as_plain_text(
    recipe: ImageRecipe, endpoint: tuple[str, list[Any]]
) -> None:
    url, answers = endpoint
    # The server returns each hostile text in turn, then an HTTP error and too deeply nested JSON.
    answers += [*HOSTILE_CAPTIONS, (400, SCRIPT.encode()), (200, b'{"choices": ' + b"[" * 100_000)]
    caption = openai(url, max_retries=0)
    captions = caption_all(recipe, materialize, operator=caption)
    con = catalog.connect(recipe.storage)
    # An answer that has given way to the given caption is the first variant.
    query = "SELECT coalesce(variants[1].text, text), coalesce(variants[1].checks, checks)"
    checks = dict(con.execute(f"{query} FROM captions WHERE error IS NULL").fetchall())

    # The texts are stored unchanged, except for lone surrogates and surrounding spaces.
    expected = {text.encode("utf-8", "replace").decode().strip() for text in HOSTILE_CAPTIONS}
    assert set(checks) == expected

    # The checks flag unusable texts, and the two bad responses become errors.
    assert checks[""] == ["empty"]
    assert "markup" in checks[SCRIPT]
    assert "too_long" in checks["x" * 1_000_000]
    errors = Counter(
        con.execute("SELECT error.type FROM captions WHERE error IS NOT NULL").fetchall()
    )
    assert errors.keys() >= {("http_400",), ("bad_response",)}

    def read_captions(record: TableRecord) -> pa.Table:
        """Return the rows without their errors, which depend on the order of the requests."""
        rows = pa.concat_tables(map(recipe.storage.read_table, record.paths()))
        return rows.drop_columns("error").append_column("has_failed", rows["error"].is_valid())

    # Stored answers are reused without new requests.
    original_rows = read_captions(captions)
    recipe.storage.remove("captions")
    # Only the two errors remain, so any repeated request would change the table.
    answers[:] = [answer for answer in answers if isinstance(answer, tuple)]
    recomputed = caption_all(recipe, materialize, operator=caption)
    assert read_captions(recomputed) == original_rows

    # Documents contain the same texts, and the report escapes them.
    segments = catalog.connect(recipe.storage).execute(
        "SELECT list_filter(segments, lambda s: s.kind = 'text')[1].text FROM documents "
        "WHERE error IS NULL"
    )
    texts = {text for (text,) in segments.fetchall()}
    given = {text for (text,) in con.execute("SELECT caption FROM samples").fetchall()}
    assert texts - given
    assert texts - given <= expected
    page = Path(write_report(recipe)).read_text(encoding="utf-8")
    assert "&lt;script&gt;document.title" in page
    assert "<script>document" not in page
    assert "onerror=alert(1)>" not in page
    assert "\x00" not in page
    assert "\u202e" not in page
    # Two of the answers have a million characters, so the report must truncate them.
    assert len(page) < 4_000_000


RULES = (
    Rule(name="checked", keep="len(checks) = 0"),
    Rule(name="fits", keep="text_similarity >= 0.25"),
    Rule(name="best", top=0.5, by="text_similarity"),
)


@pytest.mark.integration
@pytest.mark.usefixtures("curated")
def test_caption_rules_decide_which_samples_become_documents(
    recipe: ImageRecipe, endpoint: tuple[str, list[Any]]
) -> None:
    url, answers = endpoint
    answers += [f"Das ist ein Hafen{' in der Nacht' * n}." for n in range(4)]
    answers += ["I'm sorry, but I can't help with that.", (400, b"no")]
    captions: Any = {
        # The order of the requests varies, and no given caption may replace the refusal.
        "keep_given_if": "false",
        "operator": openai(url, language="de"),
        "similarity": TextSimilarity(),
        "rules": RULES,
    }
    check_rules(dataclasses.replace(recipe, captions=Captions(**captions)))
    caption_all(recipe, materialize, **captions)

    con = catalog.connect(recipe.storage)
    rows = con.execute(
        "SELECT sample_id, c.checks, c.text_similarity, c.error IS NOT NULL, cd.status, cd.reason "
        "FROM captions AS c JOIN caption_decisions AS cd USING (sample_id)"
    ).fetchall()

    # These captions pass the first two `RULES`: no failed check, and a similarity of 0.25.
    passed = sorted(
        (
            (score, id_)
            for id_, checks, score, failed, *_ in rows
            if not failed and not checks and score >= 0.25
        ),
        key=lambda pair: (-pair[0], pair[1]),
    )
    # The rule `best` keeps the better half, rounded up.
    best_ids = {id_ for _, id_ in passed[: -(-len(passed) // 2)]}
    for id_, checks, similarity, failed, status, reason in rows:
        if failed:
            expected = ("failed", "caption:http_400")
        elif checks:
            expected = ("rejected", "checked")
        elif similarity < 0.25:
            expected = ("rejected", "fits")
        else:
            expected = ("kept", None) if id_ in best_ids else ("rejected", "best")
        assert (status, reason) == expected

    # Every outcome occurs, and every sample that passed the image rules has a caption row.
    reasons = {None, "checked", "fits", "best", "caption:http_400"}
    assert {reason for *_, reason in rows} == reasons
    [(num_kept,)] = con.execute("SELECT count(*) FROM decisions WHERE status = 'kept'").fetchall()
    assert len(rows) == num_kept

    # Every sample is in the results once, with the same result as in the tables.
    results = con.execute("SELECT sample_id, status, reason FROM results").fetchall()
    [(num_samples,)] = con.execute("SELECT count(*) FROM samples").fetchall()
    assert len(results) == len({id_ for id_, *_ in results}) == num_samples
    outcomes = {id_: (status, reason) for id_, status, reason in results}
    for id_, *_, status, reason in rows:
        if status != "kept":
            assert outcomes[id_] == (status, reason)
    documents = con.execute("SELECT unnest(sample_ids) FROM documents").fetchall()
    assert {id_ for (id_,) in documents} == best_ids


def test_given_captions_need_images_only_for_scores(recipe: ImageRecipe) -> None:
    # These are empty placeholder records, because the phases are only built and never run.
    samples = TableRecord("samples/some", "f", "r", "sample_id", ())
    decisions = TableRecord("decisions/mixed", "f", "r", "sample_id", ())
    curated = Curated(samples=(samples,), groups={}, parts=(), decisions=decisions)

    def phase(**captions: Any) -> Phase:
        return caption_phase(dataclasses.replace(recipe, captions=Captions(**captions)), curated)

    given_phase = phase()
    scored_phase = phase(similarity=TextSimilarity())
    # The input column `bytes` contains the image files.
    assert "bytes" not in given_phase.input.columns
    assert [type(operator).__name__ for operator in given_phase.operators] == ["Caption"]
    assert "bytes" in scored_phase.input.columns
    assert scored_phase.schema.names[-2:] == ["text_similarity", "error"]


@pytest.mark.integration
@pytest.mark.usefixtures("curated")
def test_a_judge_is_checked_first_feeds_rules_and_loses_forgotten_answers(
    recipe: ImageRecipe, endpoint: tuple[str, list[Any]]
) -> None:
    url, answers = endpoint
    rubric = "clear (1 to 5): Is {key} clear?"
    settings = {"base_url": url, "model": "m", "concurrency": 1, "max_retries": 0}
    judge = Judge(prompt=rubric, **settings)
    group = ScoreGroup(name="judge", operators=(judge,))
    rules = Decide(rules=(Rule(name="clear", keep="clear >= 3"),))
    recipe = dataclasses.replace(recipe, scores=(*recipe.scores, group), decide=rules)

    # The check fails if the endpoint does not know the model.
    with chat_server(lambda _: (404, b"unknown model"), hides_trials=False) as other_url:
        other = dataclasses.replace(
            group, operators=(dataclasses.replace(judge, base_url=other_url),)
        )
        with pytest.raises(ConfigError, match=r"model `m`: set `model`"):
            check(dataclasses.replace(recipe, scores=(*recipe.scores[:-1], other)))

    # The rule uses the judge's column, and an unreadable answer fails its sample.
    answers[:] = ['{"reasons": "sharp", "clear": 5}', '{"reasons": "dark", "clear": 2}', "I refuse"]
    curate(recipe, run=materialize)
    con = catalog.connect(recipe.storage)
    results = {*con.execute("SELECT status, reason FROM results").fetchall()}
    unreadable = ("failed", "judge:unreadable_answer")
    assert results >= {("kept", None), ("rejected", "clear"), unreadable}
    # Without answers the server fails, so any further request would be noticed.
    answers.clear()
    check(recipe)

    def stored_answers() -> str:
        paths = [path for path, _, _ in recipe.storage.find("answers")]
        return str([recipe.storage.read_table(path)["text"].to_pylist() for path in paths])

    # `forget` also removes the stored answers of its samples.
    assert "sharp" in stored_answers()
    forget(recipe, select_samples(recipe.storage, "clear = 5", [], with_copies=False))
    assert "sharp" not in stored_answers()
    assert "dark" in stored_answers()


@pytest.mark.integration
def test_images_are_generated_from_a_table_of_captions(
    photos: Path, tmp_path: Path, endpoint: tuple[str, list[Any]]
) -> None:
    url, answers = endpoint
    images = [(photos / name).read_bytes() for name in ("coffee.png", "chelsea.png")]
    # The server answers each generation request with one of the two photographs.
    for image in images:
        encoded = base64.b64encode(image).decode()
        answers.append((200, json.dumps({"data": [{"b64_json": encoded}]}).encode()))
    (tmp_path / "prompts").mkdir()
    prompts = pa.table({"text": ["a cup", "a cat"], "topic": ["food", "animals"]})
    pq.write_table(prompts, tmp_path / "prompts/0.parquet")
    source = {"name": "made", "kind": "parquet", "path": str(tmp_path / "prompts")}
    tree = {
        "dataset": "synthetic",
        "workspace": str(tmp_path / "workspace"),
        "sources": [source | {"caption_column": "text"}],
        "generate": {"operator": {"base_url": url, "model": "painter", "concurrency": 1}},
        "scores": [{"name": "heuristics", "operators": ["clarity"]}],
    }

    # Each caption becomes a sample with one of the generated images.
    recipe: Any = build_recipe(tree)
    check(recipe)
    curate(recipe, run=materialize)
    con = catalog.connect(recipe.storage)
    query = "SELECT caption, sha256 FROM samples JOIN scores_heuristics USING (sample_id)"
    hashes = dict(con.execute(query).fetchall())
    assert hashes.keys() == {"a cup", "a cat"}
    assert {*hashes.values()} == {hashlib.sha256(image).hexdigest() for image in images}
    con.close()

    # Without answers the server fails, so any further request would be noticed.
    answers.clear()
    check(recipe)
    curate(recipe, run=materialize)

    # `forget` removes only the image that was generated for the cat.
    forget(recipe, select_samples(recipe.storage, "caption = 'a cat'", [], with_copies=False))
    media = b"".join(recipe.storage.read(f"media/{n}") for n in recipe.storage.names("media"))
    # Look up which file was generated for the cup. Only its first bytes are still stored.
    is_cup = [hashlib.sha256(image).hexdigest() == hashes["a cup"] for image in images]
    assert [image[:1000] in media for image in images] == is_cup

    # Invalid configurations are reported.
    with pytest.raises(ConfigError, match=r"cannot have both `downloads` and `generate`"):
        build_recipe(tree | {"downloads": {}})
    unreachable = tree | {"workspace": str(tmp_path / "new")}
    operator = {"base_url": "http://127.0.0.1:9/v1", "model": "m", "wait_s": 0}
    unreachable["generate"] = {"operator": operator}
    with pytest.raises(ConfigError, match=r":9/v1 fails a test request \(cannot connect"):
        check(build_recipe(unreachable))  # type: ignore[arg-type]
