"""Valid and damaged web documents, from JSONL and Parquet to tokens: every row ends once."""

import dataclasses
import json
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import doc_id
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.packing.packs import open_packs, read_pack
from nextscale.pipelines.engine.status import Comparison, state_of
from nextscale.pipelines.engine.table import materialize, stored
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import check, compare_recipe, curate
from nextscale.pipelines.stages.extract_codes.token_tables import token_phases
from nextscale.pipelines.web.recipe import WebRecipe
from tests.pipelines.as_large import check_as_large
from tests.pipelines.conftest import this_process
from tests.pipelines.projects import stored_pack_table

pytest.importorskip("py3langid")

Member = str | tuple[str | None, str | None]
WORDS = "The boats came home with the tide, and the whole harbour smelled of salt and tar."


def lists(*members: Member) -> dict[str, Any]:
    pairs = [
        m if isinstance(m, tuple) else (None, m) if m.endswith((".png", ".jpg")) else (m, None)
        for m in members
    ]
    return {"texts": [text for text, _ in pairs], "images": [image for _, image in pairs]}


PAGES: list[tuple[Any, tuple[str, str | None]]] = [
    (lists(WORDS, "coffee.png", "A cup.", "rocket.jpg", "A night."), ("kept", None)),
    (lists("chelsea.png", (WORDS, "astronaut.png")) | {"url": "https://a.b"}, ("kept", None)),
    (
        lists(WORDS, "gone.jpg", "But the cat is here.", "chelsea.png", "chelsea.png"),
        ("kept", None),
    ),
    (lists(WORDS, "gone.jpg", "page.png"), ("rejected", "page_images")),
    (lists(WORDS + " Alone."), ("rejected", "page_images")),
    (lists("rocket.jpg"), ("rejected", "words")),
    (lists(WORDS, "coffee.png", "A  cup.", "rocket.jpg", "A night."), ("rejected", "original")),
    ({"texts": [WORDS], "images": [None, "coffee.png"]}, ("failed", "index:bad_document")),
    ({"texts": [7], "images": [None]}, ("failed", "index:bad_document")),
    ({"texts": [None, ""], "images": [None, None]}, ("failed", "web:empty")),
    (lists("NUL \0 in a text", "coffee.png"), ("failed", "web:bad_text")),
    ({"title": "no lists"}, ("failed", "index:no_document")),
    (lists("x" * 1_000_000, "coffee.png"), ("rejected", "words")),
    (lists(WORDS, "../coffee.png", *["coffee.png"] * 10_000), ("kept", None)),
]

RULES = [
    {"name": "page_images", "keep": "num_images_kept >= 1"},
    {"name": "words", "keep": "num_words >= 5"},
    {"name": "original", "keep": "NOT exact_duplicate"},
    {"name": "english", "keep": "language = 'en'"},
]


@pytest.fixture(scope="module")
def web(photos: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Write pages as JSONL and Parquet, with their images."""
    root = tmp_path_factory.mktemp("web")
    for folder in ("lines", "tables"):
        (root / folder).mkdir()
        for file in photos.glob("*.[jp][pn]g"):
            (root / folder / file.name).write_bytes(file.read_bytes())
    lines = "\n".join(json.dumps(page) for page, _ in PAGES)
    (root / "lines/pages.jsonl").write_text(lines)
    (root / "lines/page.png").write_text("not an image")
    table = pa.Table.from_pylist([lists("A flower.", "flower.jpg", f"{WORDS} Again.")])
    pq.write_table(table, root / "tables/pages.parquet")
    return root


def score_group(**images: Any) -> list[dict[str, Any]]:
    operators = ["web_text", {"use": "web_images", "min_clarity": 0.2, **images}]
    return [{"name": "pages", "operators": operators, "pool": {"unit_rows": 5, "batch_rows": 3}}]


def make_recipe(workspace: Path | str, root: Path | str, **changes: Any) -> WebRecipe:
    tree: dict[str, Any] = {
        "media": "web",
        "dataset": "pages",
        "workspace": str(workspace),
        "sources": [
            {"name": "a", "kind": "jsonl", "path": f"{root}/lines"},
            {"name": "b", "kind": "parquet", "path": f"{root}/tables"},
        ],
        "scores": score_group(),
        "duplicates": {"perceptual": None, "prefer": ["-num_chars"]},
        "decide": {"rules": RULES},
        "documents": {"pool": {"unit_rows": 3, "batch_rows": 2}},
        "tokenize": {"pool": {"unit_rows": 2, "batch_rows": 2}},
    }
    recipe = build_recipe(tree | changes)
    assert isinstance(recipe, WebRecipe)
    return recipe


def results(storage: Storage) -> list[tuple[str, str | None]]:
    """Return status and reason of each line of source a, in order."""
    with catalog.connect(storage) as con:
        rows = con.execute(
            "SELECT table_row, status, reason FROM results WHERE source = 'a'"
        ).fetchall()
    return [(s, r) for _, s, r in sorted(rows, key=lambda row: int(row[0].partition("#")[2]))]


def content(storage: Storage) -> dict[str, list[str]]:
    """Return the digest of each part of each table."""
    records = catalog.records(storage)
    return {record.table: [part.version for part in record.parts] for record in records}


def documents(storage: Storage) -> dict[str, list[str]]:
    """Return the texts and image sizes of each document, by the table_row of its sample."""
    with catalog.connect(storage) as con:
        rows = con.execute(
            "SELECT table_row, segments FROM documents JOIN samples ON sample_id = sample_ids[1]"
        ).fetchall()
    return {
        key: [s["text"] if s["kind"] == "text" else f"{s['width']}x{s['height']}" for s in segments]
        for key, segments in rows
    }


@pytest.fixture(scope="module")
def storage(web: Path, tmp_path_factory: pytest.TempPathFactory) -> Storage:
    """The workspace of the recipe with all of its tables. Do not change them."""
    recipe = make_recipe(tmp_path_factory.mktemp("local"), web)
    check(recipe)
    with this_process():
        record = curate(recipe, run=materialize)
    assert record.metadata == {"level": 256, "dataset": "pages"}
    return recipe.storage


def test_every_page_has_one_result_and_documents_keep_their_order(storage: Storage) -> None:
    assert results(storage) == [end for _, end in PAGES]
    contents = documents(storage)
    # Four lines and the one Parquet row are kept.
    assert len(contents) == 5
    # Each image is shown as its size in the document.
    assert contents["pages.jsonl#0"] == [WORDS, "304x208", "A cup.", "304x208", "A night."]
    assert contents["pages.parquet#0"] == ["A flower.", "304x208", f"{WORDS} Again."]

    # Both files have a row at offset 0, so items 2 and 3 are the second and third of `PAGES`.
    contents_by_offset = [
        contents[key] for key in sorted(contents, key=lambda key: int(key.partition("#")[2]))
    ]
    assert contents_by_offset[2] == ["304x208", WORDS, "256x256"]
    # The texts around the missing image are joined, and the repeated cat appears once.
    assert contents_by_offset[3] == [f"{WORDS}\n\nBut the cat is here.", "304x208"]
    with catalog.connect(storage) as con:
        ids = con.execute("SELECT doc_id, task, sample_ids FROM documents").fetchall()
        removed = con.execute(
            "SELECT i.reason, count(*) FROM (SELECT unnest(images) AS i FROM scores) "
            "WHERE NOT i.kept GROUP BY 1"
        ).fetchall()
    for id_, task, samples in ids:
        assert (task, id_) == ("interleaved", doc_id("pages", "interleaved", samples))

    # These are the numbers of removed images in all pages, by reason.
    assert dict(removed) == {
        "missing": 2,
        "unknown_format": 1,
        "outside_source": 1,
        # Only the first 100 of the last page's 10,001 images are read: one is outside the source,
        # one is kept, and 98 are repeated. The third page also repeats an image.
        "repeated": 1 + 98,
        "too_many_images": 9_901,
    }


@pytest.mark.integration
def test_reports_show_the_same_pages_when_they_read_a_subset(web: Path, storage: Storage) -> None:
    # The helper forces reports to read a subset, and compares them with the exact reports.
    check_as_large(make_recipe(storage.root, web))


@pytest.mark.integration
@pytest.mark.usefixtures("ray_session")
def test_ray_gives_the_same_tables_and_the_documents_become_tokens(
    web: Path, storage: Storage, tmp_path: Path
) -> None:
    recipe = make_recipe(tmp_path / "ws", web, documents={})
    [phase] = token_phases(recipe, curate(recipe))
    # Without Ray and with other units, the bytes are equal.
    assert content(recipe.storage) == content(storage)
    with this_process():  # Each of Ray's workers would import PyTorch.
        tokens = materialize(recipe.storage, phase)
    # All five kept pages are tokenized without an error.
    assert (sum(part.num_rows for part in tokens.parts), tokens.num_failed) == (5, 0)

    # A second run computes nothing.
    earlier_runs = recipe.storage.names("runs")
    curate(recipe)
    assert recipe.storage.names("runs") == earlier_runs
    states = [state_of(recipe.storage, t) for t in compare_recipe(recipe, with_tokens=False)]
    assert [state.table for state in states] == [
        "samples/a",
        "samples/b",
        "scores/a/pages",
        "scores/b/pages",
        "scores/a/image_hashes",
        "scores/b/image_hashes",
        "duplicates/pages/exact",
        "decisions/pages",
        "documents/pages",
    ]

    # The tokens of the first page keep the order of its texts and images.
    with catalog.connect(recipe.storage) as con:
        rows = con.execute(
            "SELECT [s.kind FOR s IN token_segments], num_loss FROM tokens "
            "JOIN samples ON sample_id = sample_ids[1] WHERE table_row = 'pages.jsonl#0'"
        ).fetchall()
    [(segment_kinds, num_loss)] = rows
    assert segment_kinds[:5] == ["text", "image", "text", "image", "text"]
    # The page's texts are short, so a count this high shows that its images also have loss.
    assert num_loss > 500


@pytest.mark.integration
def test_only_tables_that_depend_on_a_change_are_recomputed(web: Path, tmp_path: Path) -> None:
    recipe = make_recipe(tmp_path / "ws", web)
    computed_tables: list[str] = []

    def run(storage: Storage, phase: Any) -> TableRecord:
        if Comparison(phase, stored(storage, phase)).is_outdated:
            computed_tables.append(phase.table)
        return materialize(storage, phase)

    def recomputed_tables(recipe: WebRecipe) -> list[str]:
        computed_tables.clear()
        curate(recipe, run=run)
        return list(computed_tables)

    # Both sources have samples, scores and hashes. The dataset has three further tables.
    assert len(recomputed_tables(recipe)) == 9
    assert recomputed_tables(recipe) == []

    # Removing the first rule, which requires an image, keeps the samples and the scores.
    decide = build(type(recipe.decide), {"rules": RULES[1:]})
    assert recomputed_tables(dataclasses.replace(recipe, decide=decide)) == [
        "duplicates/pages/exact",  # Its representatives depend on the rules.
        "decisions/pages",
        "documents/pages",
    ]
    # The document whose images were all removed is kept now, with its words.
    assert [WORDS] in documents(recipe.storage).values()

    # Another JPEG quality or level changes only the documents.
    lower_quality = dataclasses.replace(recipe.documents, jpeg_quality=80)
    changed = dataclasses.replace(recipe, documents=lower_quality, decide=decide)
    assert recomputed_tables(changed) == ["documents/pages"]
    higher_level = dataclasses.replace(
        recipe, documents=dataclasses.replace(lower_quality, level=512)
    )
    assert recomputed_tables(higher_level) == ["documents/pages"]


@pytest.mark.nightly
def test_sources_on_s3_give_the_same_tables(s3: str, web: Path, storage: Storage) -> None:
    for file in web.rglob("*.*"):
        Storage(s3).write(f"web/{file.relative_to(web)}", file.read_bytes())
    remote = make_recipe(f"{s3}/ws", f"{s3}/web")
    curate(remote, run=materialize)
    assert results(remote.storage) == [end for _, end in PAGES]

    # Apart from their sources, the local and the remote workspace have tables with equal bytes.
    kinds = ("scores", "decisions", "documents")
    local_digests = content(storage)
    s3_digests = content(remote.storage)
    assert [local_digests[k] for k in local_digests if k.startswith(kinds)] == [
        s3_digests[k] for k in s3_digests if k.startswith(kinds)
    ]


@pytest.mark.integration
def test_real_pages_are_kept_although_some_images_are_missing(assets: Path, tmp_path: Path) -> None:
    lines = (assets / "docs/interleaved.jsonl").read_text().splitlines()
    (tmp_path / "web").mkdir()
    (tmp_path / "web/images").symlink_to(assets / "images")
    (tmp_path / "web/pages.jsonl").write_text("\n".join(lines))
    source = {"name": "a", "kind": "jsonl", "path": f"{tmp_path}/web"}
    source["allowed_folders"] = [str(assets / "images")]
    recipe = make_recipe(tmp_path / "ws", "", sources=[source])
    curate(recipe, run=materialize)
    assert results(recipe.storage) == [("kept", None)] * len(lines)
    with catalog.connect(recipe.storage) as con:
        images = con.execute(
            "SELECT i.name, i.reason FROM (SELECT unnest(images) AS i FROM scores)"
        ).fetchall()

    # Only images without a file are removed, and every image of the pages is accounted for.
    for name, reason in images:
        assert reason == (None if (assets / name).exists() else "missing")
    assert len(images) == sum(name is not None for x in lines for name in json.loads(x)["images"])


def test_mistakes_are_reported_before_any_work(web: Path, tmp_path: Path) -> None:
    workspace = tmp_path / "ws"

    def error_of(**changes: Any) -> str:
        with pytest.raises(ConfigError) as raised:
            check(make_recipe(workspace, web, **changes))
        assert "\n" not in str(raised.value)
        return str(raised.value)

    # No operator of this recipe writes `clarity`, `phash` or an aesthetic score.
    assert "unknown column `clarity`" in error_of(
        decide={"rules": [{"name": "r", "keep": "clarity"}]}
    )
    assert "compares `phash`" in error_of(duplicates={"perceptual": {}})
    assert "min_aesthetic needs a score" in error_of(scores=score_group(min_aesthetic=4.0))

    # The level is not supported, or the required operator is missing.
    assert "level is 300" in error_of(documents={"level": 300})
    text_scores = [{"name": "pages", "operators": ["web_text"]}]
    assert "no score group contains `web_images`" in error_of(scores=text_scores)

    # The folder of a model or of a source does not exist.
    missing_model = {
        "nsfw": {"model": str(tmp_path / "gone"), "columns": {"nsfw": "porn"}},
        "max_nsfw": 0.5,
    }
    assert "WebImages" in error_of(scores=score_group(**missing_model))
    source = {"name": "a", "kind": "jsonl", "path": f"{web}/gone"}
    assert "does not exist: check `path`" in error_of(sources=[source])
    assert not (workspace / "samples").exists()


@pytest.mark.integration
def test_a_page_that_loses_an_image_is_outdated_in_its_pack(web: Path, tmp_path: Path) -> None:
    def count_images(min_side: int, outdated: str = "stop") -> int:
        operators = ["web_text", {"use": "web_images", "min_side": min_side}]
        changes = {
            "scores": [{"name": "pages", "operators": operators}],
            "decide": {"rules": [{"name": "first", "keep": "table_row = 'pages.jsonl#0'"}]},
            "documents": {"level": 64},
            "tokenize": {"operator": {"level": 64}},
            "pack": {"outdated": outdated},
        }
        recipe = make_recipe(tmp_path, web, **changes)
        [phase] = token_phases(recipe, curate(recipe, materialize))
        table = materialize(
            recipe.storage, stored_pack_table(recipe, materialize(recipe.storage, phase))
        )
        packs = open_packs(recipe.storage.path(table.table))
        documents = [d for n in range(packs.num_packs) for d in read_pack(packs, n).documents]
        # Only image segments have a schedule.
        return sum(hasattr(segment, "schedule") for d in documents for segment in d.segments)

    # The short sides of the page's images have 400 and 427 pixels, so 410 removes one.
    assert count_images(150) == 2
    # By default, packing stops at the outdated document. With "remove", it is replaced.
    with pytest.raises(ConfigError, match=r"\b1 packed .*pack\.outdated"):
        count_images(410)
    assert count_images(410, "remove") == 1
