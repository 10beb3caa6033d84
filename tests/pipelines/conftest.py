"""A small curated dataset with everything in it, made by the real operators without Ray."""

import io
import json
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pyarrow as pa
import pytest
from PIL import Image, ImageFilter

import nextscale
from nextscale.infra.image.pixels import decode
from nextscale.infra.schema import FRAMES, TOKENS
from nextscale.infra.sequence.segments import Segment, Text, count
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.packing.plan import PLAN
from nextscale.packing.shards import PACK_INDEX
from nextscale.pipelines.decisions.balance import Balance
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.engine import session
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.mixtures.checks import check_mixture
from nextscale.pipelines.mixtures.recipe import Mixture
from nextscale.pipelines.mixtures.tables import dataset_of, load_component, mixture_table
from nextscale.pipelines.recipes.images import ImageRecipe, default_scores
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import check, curate
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.pack.write_packs import PackTable
from nextscale.tools.commands.cli import main
from tests.chat_server import chat_server, completion
from tests.pipelines.scoring import score_source

HEURISTICS = default_scores()[0]
EVIL = "<script>document.title = 'owned'</script>\"'><img src=x onerror=alert(1)>\n"
RULES = (
    Rule(name="small", keep="least(width, height) >= 128"),
    Rule(name="blurred", keep="clarity > 0.55 AND aspect BETWEEN 0.2 AND 5"),
    Rule(name="best", top=0.8, by="clarity"),
)


def stored_mixture(mixture: Mixture) -> PackTable:
    """Return the training packs of a mixture whose components name tokens."""
    check_mixture(mixture, Path(), yes=True)
    components = [
        load_component(mixture.storage, c, c.tokens, dataset_of(mixture.storage, c.tokens))
        for c in mixture.components
    ]
    return mixture_table(mixture, components)


@contextmanager
def this_process() -> Iterator[None]:
    """Computes in this process although the test has the Ray session."""
    with patch.object(session, "is_ray_open", return_value=False):
        yield


@pytest.fixture(params=["local", "s3"])
def put(request: pytest.FixtureRequest, tmp_path: Path) -> Callable[[dict[str, bytes]], str]:
    """Writes files into a source's root, here and on S3, and returns the root."""
    if request.param == "local":
        root = str(tmp_path / "source")
    else:
        root = request.getfixturevalue("s3") + "/source"

    def write(files: dict[str, bytes]) -> str:
        for name, data in files.items():
            Storage(root).write(name, data)
        return root

    return write


@pytest.fixture(scope="session")
def mixed_photos(photos: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Photographs, and what a curator meets beside them; do not write here."""
    folder = tmp_path_factory.mktemp("mixed") / "photos"
    shutil.copytree(photos, folder)
    cat = Image.open(folder / "chelsea.png").convert("RGB")
    cat.resize((64, 48)).save(folder / "tiny.png")
    crisp = cat.resize((200, 150)).filter(ImageFilter.SHARPEN).filter(ImageFilter.SHARPEN)
    crisp.save(folder / "below_level.webp", lossless=True)
    (folder / "below_level.txt").write_text("A small picture of a cat.")
    cat.filter(ImageFilter.GaussianBlur(8)).save(folder / "soft.png")
    (folder / "cut_off.jpg").write_bytes((folder / "rocket.jpg").read_bytes()[:4000])
    (folder / "page.jpg").write_bytes(b"<html><script>alert(2)</script></html>")
    (folder / "half.json").write_bytes(b'{"caption": "A ha')
    shutil.copy(folder / "coffee.png", folder / "half.png")
    shutil.copy(folder / "coffee.png", folder / "no caption.png")
    odd = 'evil <b>&amp;" \u202e name \U0001f469\u200d\U0001f680'
    shutil.copy(folder / "astronaut.png", folder / f"{odd}.png")
    told = {
        "caption": EVIL + "very long " * 100_000,
        "attribution": "</figcaption><script>alert(3)</script>",
        "licence": "CC0",
    }
    (folder / f"{odd}.json").write_text(json.dumps(told), encoding="utf-8")
    return folder


@pytest.fixture
def recipe(mixed_photos: Path, tmp_path: Path) -> ImageRecipe:
    """A recipe over `mixed_photos` with rules and balancing, in a workspace of its own."""
    return _recipe(mixed_photos, tmp_path / "workspace")


def _recipe(mixed_photos: Path, workspace: Path) -> ImageRecipe:
    return ImageRecipe(
        dataset="mixed",
        workspace=str(workspace),
        sources=(Source(name="some", kind="folder", path=str(mixed_photos), part_rows=7),),
        scores=(HEURISTICS,),
        decide=Decide(rules=RULES, balance=Balance(by="format", cap=3)),
    )


@pytest.fixture
def second_node(ray_session: None, tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Another node of the session. It dies with this process."""
    import ray

    def wait_for(num_nodes: int) -> None:
        deadline = time.monotonic() + 180
        while sum(node["Alive"] for node in ray.nodes()) != num_nodes:
            assert time.monotonic() < deadline
            time.sleep(0.05)

    address = ray.get_runtime_context().gcs_address
    command = [sys.executable, "-m", "ray.scripts.scripts", "start", "--address", address]
    options = ["--num-cpus=4", f"--object-store-memory={100 << 20}", "--block"]
    options.append("--include-log-monitor=false")
    with (tmp_path / "node.log").open("w") as log:
        node = subprocess.Popen([*command, *options], stdout=log, stderr=log)
    try:
        wait_for(2)
        yield node
    finally:
        node.kill()
        node.wait()
        wait_for(1)


@pytest.fixture
def curate_here() -> Callable[[Recipe], TableRecord]:
    """Makes all tables of a recipe up to the documents, without Ray."""

    def make(recipe: Recipe) -> TableRecord:
        return curate(recipe)

    return make


@pytest.fixture(scope="session")
def rows_of() -> Callable[[Storage], dict[str, pa.Table]]:
    """Returns all rows of each table, whatever part contains them."""

    def read(storage: Storage) -> dict[str, pa.Table]:
        found = {}
        for record in catalog.records(storage):
            tables = [storage.read_table(record.path(part)) for part in range(len(record.parts))]
            found[record.table] = pa.concat_tables(tables).sort_by(record.key)
        return found

    return read


@pytest.fixture
def score_here() -> Callable[[Recipe], None]:
    """Makes the scores of a recipe anew and leaves the decisions as they are."""

    def make(recipe: Recipe) -> None:
        [source] = recipe.sources
        samples = records.load_record(recipe.storage, f"samples/{source.name}")
        assert samples is not None
        score_source(recipe, source, samples, materialize)

    return make


@pytest.fixture
def outdate_scores() -> Callable[[Recipe], None]:
    """Changes the stored scores, as new files in the source do."""

    def change(recipe: Recipe) -> None:
        scores = records.load_record(recipe.storage, "scores/some/heuristics")
        assert scores is not None
        parts = (replace(scores.parts[0], version="other"), *scores.parts[1:])
        records.save_record(recipe.storage, replace(scores, parts=parts))

    return change


@pytest.fixture(scope="session")
def curated_once(mixed_photos: Path, tmp_path_factory: pytest.TempPathFactory) -> Recipe:
    """The recipe with all its tables up to the documents; do not write into its workspace."""
    made = _recipe(mixed_photos, tmp_path_factory.mktemp("curated") / "workspace")
    curate(made)
    return made


@pytest.fixture
def curated(recipe: Recipe, curated_once: Recipe) -> Recipe:
    """A copy of `curated_once` that may be changed."""
    shutil.copytree(curated_once.workspace, recipe.workspace)
    return recipe


@pytest.fixture(scope="session")
def write_tokens() -> Callable[[Recipe], None]:
    """Adds tokens of the documents' ids (one of them failed) and two packs, as tables."""
    return _write_tokens


def _write_tokens(recipe: Recipe) -> None:
    storage = recipe.storage
    documents = records.load_record(storage, f"documents/{recipe.dataset}")
    assert documents is not None
    columns = ["doc_id", "task", "source", "sample_ids", "error"]
    rows = [
        row
        for part in range(len(documents.parts))
        for row in storage.read_table(documents.path(part), columns).to_pylist()
    ]
    fine = [row for row in rows if row["error"] is None]
    for number, row in enumerate(fine):
        row |= {"num_tokens": 900 + number, "num_loss": 880, "num_pairs": 500_000}
        row["segments"] = [
            {"kind": "text", "loss": True, "text_ids": [1, 2]},
            {"kind": "image", "role": "target", "sampled": [1, 2], "flipped": [0, 1]},
        ]
    fine[0]["error"] = {"stage": "tokenize", "type": "text_too_long", "message": EVIL}
    tokens = _write(storage, "tokens/mixed-256", rows, TOKENS, "doc_id", (documents,), {})
    planned = [
        {"row": i, "doc_id": row["doc_id"], "repeat": 0, "pack": i % 2, "position": i // 2}
        for i, row in enumerate(fine[1:])
    ]
    files = []
    for number, half in enumerate((planned[:3], planned[3:])):
        plan = pa.Table.from_pylist(half, schema=PLAN)
        files.append(f"packs/mixed-256/v/plan/part-{number:06d}.parquet")
        storage.write_part(files[-1], plan, PLAN, "row")
    metadata = {
        "plan": files,
        "token_cap": 5_000,
        "budget": 2.0,
        "strategy": "fixed_compute",
        "level": 256,
        "lower_bound": 2,
        "rejected": {"over_token_cap": 1},
    }
    numbers = {"shard": "shard-000000.tar", "offset": 0, "length": 512, "checksum": ""}
    packs = [
        numbers | {"pack": i, "num_tokens": 4_000 + i, "cost": 1.9 + i / 20, "num_documents": 3}
        for i in range(2)
    ]
    _write(storage, "packs/mixed-256", packs, PACK_INDEX, "pack", (tokens,), metadata)


@pytest.fixture(scope="session")
def write_frames() -> Callable[..., TableRecord]:
    """Writes ``frames/<dataset>-256`` of the samples that are kept, by their classes over time."""
    return _write_frames


def _write_frames(
    recipe: Recipe,
    classes: Sequence[str],
    errors: Mapping[str, dict[str, str]] | None = None,
    times_s: Sequence[float] | None = None,
) -> TableRecord:
    """Candidates of objects and cuts are kept; the clips of ``errors`` have failed without any."""
    storage = recipe.storage
    errors = errors or {}
    decisions = records.load_record(storage, f"decisions/{recipe.dataset}")
    assert decisions is not None
    buffer = io.BytesIO()
    Image.new("RGB", (256, 192), (40, 90, 160)).save(buffer, "JPEG")
    kept = {"width": 256, "height": 192, "cropped": 0.1, "image": buffer.getvalue()}
    candidates = []
    for number, class_ in enumerate(classes):
        one: dict[str, Any] = {
            "timestamp_s": times_s[number] if times_s else 2.0 * number,
            "class": class_,
            "evidence": f"it is {class_}: {EVIL}",
            "kept": class_ in ("object", "cut"),
            "flow": [float(number), -float(number)] * 64,
        }
        candidates.append(one | (kept | {"rank": number} if one["kept"] else {}))
    rows = []
    for part in range(len(decisions.parts)):
        for row in storage.read_table(decisions.path(part)).to_pylist():
            if row["status"] != "kept":
                continue
            error = errors.get(row["sample_id"])
            told = {
                "candidates": candidates,
                "num_candidates": len(candidates),
                "num_kept": sum(one["kept"] for one in candidates),
            }
            rows.append({"sample_id": row["sample_id"], "error": error} | ({} if error else told))
    return _write(storage, f"frames/{recipe.dataset}-256", rows, FRAMES, "sample_id", (), {})


def _write(
    storage: Storage,
    table: str,
    rows: list[dict[str, Any]],
    schema: pa.Schema,
    key: str,
    inputs: tuple[TableRecord, ...],
    metadata: dict[str, Any],
) -> TableRecord:
    written = pa.Table.from_pylist(rows, schema=schema)
    storage.write_part(f"{table}/v/part-00000.parquet", written, schema, key)
    num_failed = sum(row.get("error") is not None for row in rows)
    part = Part("v/part-00000.parquet", len(rows), num_failed)
    record = TableRecord(table, f"{table}-1", "spec", key, (part,), metadata)
    return records.finish(storage, record, {}, inputs, time.time())


PACKABLE = {
    "tokenizer_id": "t",
    "vocabulary_id": "v",
    "num_codes": 64,
    "text_vocab_size": 100,
    "level": 256,
}
"""Facts of the tokens that `token_table` writes."""


@pytest.fixture(scope="session")
def token_table() -> Callable[..., TableRecord]:
    """Writes a table of tokens that can be packed: (task, segments) by doc_id."""
    return _token_table


def _token_table(
    storage: Storage,
    name: str,
    documents: Mapping[str, tuple[str, Sequence[Segment]]],
    part_rows: int = 40,
    **metadata: Any,
) -> TableRecord:
    table = f"tokens/{name}"
    parts = []
    schema = pa.schema([field.remove_metadata() for field in TOKENS])
    rows = [
        {
            "doc_id": doc_id,
            "task": task,
            "source": name,
            "sample_ids": [doc_id],
            "segments": [_segment(segment) for segment in segments],
            **count(segments)._asdict(),
        }
        for doc_id, (task, segments) in documents.items()
    ]
    for number, start in enumerate(range(0, len(rows), part_rows)):
        part = pa.Table.from_pylist(rows[start : start + part_rows], schema=schema)
        file = f"part-{number:05d}.parquet"
        version = storage.write_part(f"{table}/{file}", part, TOKENS, "doc_id")
        parts.append(Part(file, len(part), version=version))
    spec = name.ljust(32, "0")
    record = TableRecord(table, spec, spec, "doc_id", tuple(parts), PACKABLE | metadata)
    records.save_record(storage, record)
    return record


def _segment(of: Segment) -> dict[str, Any]:
    if isinstance(of, Text):
        return {"kind": "text", "loss": of.loss, "text_ids": of.ids.tolist()}
    return {
        "kind": "image",
        "role": of.role,
        "loss": of.loss,
        "schedule": str(of.schedule),
        "input_xor": (of.input_codes ^ of.target_codes).tolist(),
        "target_codes": of.target_codes.tolist(),
    }


@pytest.fixture
def endpoint(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, list[Any]]]:
    """Yield the address of a server and its answers, used in turn: texts, or (status, body)."""
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    answers: list[Any] = []
    lock = threading.Lock()

    def respond(_: Any) -> tuple[int, bytes]:
        with lock:
            answer = answers.pop(0)
            answers.append(answer)
        return answer if isinstance(answer, tuple) else (200, completion(answer))

    with chat_server(respond) as url:
        yield url, answers


@pytest.fixture
def data_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()


@pytest.fixture
def photo(photos):
    return Image.fromarray(
        decode((photos / "coffee.png").read_bytes()).rgb
    )  # It has 600 x 400 pixels.


@pytest.fixture
def curate_starter(curate_here, rows_of):
    """Returns the starter with changes, the reason of each key, and the documents' segments."""

    def run(media, changes=None):
        if not Path("mine.yaml").exists():
            assert main(["init", media, "data", "--offline", "--output", "mine.yaml"]) == 0
        recipe = nextscale.load_recipe("mine.yaml", changes or {})
        check(recipe)
        curate_here(recipe)
        reasons = dict(nextscale.connect(recipe).sql("SELECT key, reason FROM results").fetchall())
        return recipe, reasons, rows_of(recipe.storage)["documents/mine"]["segments"].to_pylist()

    return run
