"""The queries of docs/guides/inspect.md give the right answers in plain DuckDB.

The references are the input files, the decoded packs, and the inputs and outputs of the model.
"""

import json
import re
from collections import Counter, defaultdict
from contextlib import chdir
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

import duckdb
import numpy as np
import pytest
from PIL import Image

from nextscale.infra.schema import doc_id, sample_id
from nextscale.infra.sequence.segments import Text, count
from nextscale.packing.packs import open_packs
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import run
from nextscale.tools.commands.cli import main
from nextscale.trainer.model import Decoder
from tests.infra.shared_columns import assert_shared_columns_are_documented
from tests.pipelines.train.conftest import MODEL

pytestmark = pytest.mark.integration

GUIDE = (Path(__file__).parents[3] / "docs/guides/inspect.md").read_text(encoding="utf-8")
QUERIES = dict(re.findall(r"### (.+?)\n.*?```sql\n(.+?)```", GUIDE, re.DOTALL))


class Photo(NamedTuple):
    source: str
    key: str
    size: tuple[int, int]
    pattern: int
    metadata: dict[str, str]


PHOTOS = [
    Photo("a", "rocket.jpg", (128, 128), 0, {"licence": "CC0", "subject": "sky"}),
    Photo("a", "1.png", (128, 128), 1, {"licence": "CC0", "subject": "sea"}),
    Photo("a", "2.png", (128, 128), 2, {"licence": "MIT", "subject": "sea"}),
    Photo("b", "3.png", (128, 128), 3, {"license": "CC0", "subject": "sea"}),
    Photo("b", "4.png", (128, 128), 4, {"subject": "sky"}),
    Photo("b", "later.png", (128, 128), 5, {"licence": "GPL", "subject": "sky"}),
    Photo("b", "small_rocket.png", (96, 96), 0, {"licence": "CC0"}),
    Photo("b", "small.png", (64, 64), 6, {}),
    Photo("b", "wide.png", (400, 128), 7, {}),
    Photo("b", "small_and_wide.png", (400, 64), 8, {}),
]
BY_DOC_ID = {doc_id("d", "t2i", [sample_id(p.source, p.key)]): p for p in PHOTOS}
# The last rule is added after the training.
RULES = [("small", "height >= 128"), ("wide", "width < 300"), ("later", "key <> 'later.png'")]


def write_photos(folder):
    for photo in PHOTOS:
        path = folder / photo.source / photo.key
        path.parent.mkdir(exist_ok=True)
        cells = np.random.default_rng(photo.pattern).integers(0, 255, (8, 8, 3), np.uint8)
        Image.fromarray(cells).resize(photo.size).save(path)
        caption = {"caption": "A " + "very " * photo.pattern + "fine pattern"}
        path.with_suffix(".json").write_text(json.dumps(photo.metadata | caption))


def make_recipe(folder, rules, **sections):
    tree = {
        "dataset": "d",
        "workspace": str(folder / "workspace"),
        "sources": [{"name": name, "kind": "folder", "path": str(folder / name)} for name in "ab"],
        "scores": [{"name": "heuristics", "operators": ["perceptual_hash"]}],
        "duplicates": {},
        "decide": {
            "rules": [{"name": name, "keep": keep} for name, keep in rules],
            "balance": {"by": "metadata->>'subject'", "cap": 10},
        },
        "captions": {"operator": {"engine": "given"}},
        "documents": {"level": 128},
        "tokenize": {"operator": {"level": 128}},
        "pack": {"packing": {"tokens_per_pack": 600}, "outdated": "rebuild"},
        "prices": {"cpu_hour": 3600},
    }
    return build_recipe(tree | sections)


def read_documents(path):
    return [document for pack in open_packs(str(path)) for document in pack.documents]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("questions")


@pytest.fixture(scope="module")
def steps(folder):
    """Train a model, and return each step's loss and its losses by document id."""
    steps = []
    forward = Decoder.forward

    def record(model, pack, *args, **kwargs):
        output = forward(model, pack, *args, **kwargs)
        losses = output.cross_entropy.numpy()
        weights = pack.weights.numpy()
        by_document = {}
        for index, document in enumerate(pack.documents):
            is_own = pack.loss_document.numpy() == index
            by_document[document.doc_id] = np.average(losses, weights=weights * is_own)
        steps.append((np.average(losses, weights=weights), by_document))
        return output

    write_photos(folder)
    train = {"steps": 8, "epochs": 4, "seed": 1, "restrict_text_vocabulary": True, "model": MODEL}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Decoder, "forward", record)
        run(make_recipe(folder, RULES[:2], train=train))
    return steps[-8:]  # An earlier pass only measures the memory.


@pytest.fixture(scope="module")
def con(folder, steps):
    """A plain connection, after the trained packs were replaced and garbage was collected."""
    since = datetime.now().isoformat()
    run(make_recipe(folder, RULES))
    workspace = ["-w", str(folder / "workspace")]
    earlier = ["sql", "FROM results", *workspace, "--as-of", since]
    assert main([*earlier, "-o", str(folder / "earlier.parquet")]) == 0
    assert main(["workspace", "gc", *workspace, "--days", "0"]) == 0
    assert main(earlier) == 2
    with duckdb.connect() as con:
        con.execute((folder / "workspace/catalog.sql").read_text())
        yield con


@pytest.fixture
def ask(con, folder):
    """Return a function that answers the question that contains the given words."""

    def answer(words):
        [query] = [query for question, query in QUERIES.items() if words in question]
        with chdir(folder):
            return con.sql(query).fetchall()

    assert len(QUERIES) == 18, "check the answer to each question in this file"
    return answer


def test_the_queries_about_curation_give_the_right_answers(ask, folder):
    """`ask` runs the query of the guide whose question contains the given words."""
    # small_and_wide.png fails two rules, so it counts for neither.
    assert ask("rule alone")[0] == ("d", "small", 2)
    assert sorted(ask("rule alone")[1:]) == [("d", "later", 1), ("d", "wide", 1)]
    # Columns 2 and 3 are a rule's name and condition. The first run had only two of the rules.
    assert [row[2:4] for row in ask("rules did a run")] == RULES[:2] + RULES
    # The first five photos of `PHOTOS` are kept.
    assert {row[1:] for row in ask("licences")} == {("CC0", 3), ("MIT", 1), (None, 1)}
    # The query looks for copies of rocket.jpg, whose hashes differ in at most 4 bits.
    assert [key for key, bits in ask("resemble") if bits <= 4] == ["small_rocket.png"]
    assert [row[-1] for row in ask("several sources")] == [["a/rocket.jpg", "b/small_rocket.png"]]
    assert ask("largest")[0][:4] == ("b", "wide.png", 400, 128)
    assert ask("failed a check") == []
    # A caption has "very" as often as the number of its pattern. Five photos are kept and packed.
    concepts = [("red fox", 0, 0, 0), ("very very", 7, 3, 3), ("Fine pattern", 10, 5, 5)]
    assert ask("concepts") == concepts
    # The row has the dataset, the old and new status, the reason, their count and an example.
    assert ask("has changed") == [("d", "kept", "rejected", "later", 1, "later.png")]

    # The cost of each phase is the sum over its run logs, and the highest cost comes first.
    costs = Counter()
    for path in folder.glob("workspace/runs/*.json"):
        log = json.loads(path.read_text())
        costs[Path(log["table"]).parts[0]] += log.get("cost") or 0
    phases = ask("phase cost")
    assert {phase: cost or 0 for phase, *_, cost in phases} == pytest.approx(costs)
    assert phases[0][-1] == pytest.approx(max(costs.values())) != 0


def test_the_queries_about_tokens_agree_with_the_decoded_packs(ask, folder):
    """`ask` runs the query of the guide whose question contains the given words."""
    lengths = {}
    codes = []
    totals = Counter()
    for document in read_documents(folder / "workspace/packs/d-128"):
        photo = BY_DOC_ID[document.doc_id]
        lengths[photo.key] = count((*document.dropped, *document.segments)).num_tokens
        [image] = [segment for segment in document.segments if not isinstance(segment, Text)]
        codes.append((len(set(image.target_codes)), photo.key))
        totals[photo.source, photo.metadata["subject"]] += count(document.segments).num_tokens

    # The first five photos of `PHOTOS` pass all rules.
    assert len(lengths) == 5
    assert sorted((key, n) for key, _, n, _ in ask("each sample")) == sorted(lengths.items())
    assert [(n, key) for key, _, n in ask("fewest codes")] == sorted(codes)
    assert {(source, topic): n for _, source, topic, n in ask("each topic")} == totals
    assert ask("in the training packs") == sorted(("d-128", p.source, p.key, 1) for p in PHOTOS[:5])


def test_the_queries_about_training_agree_with_the_losses_of_the_model(ask, folder, steps):
    """`steps` has each step's loss and its losses by document, as recorded in the model."""
    names = {id_: (sample_id(p.source, p.key), p.key) for id_, p in BY_DOC_ID.items()}
    _, step_7_losses = steps[6]
    assert len(step_7_losses) > 1
    assert [(id_, key, loss) for _, id_, key, _, loss in ask("step 7")] == [
        (*names[id_], pytest.approx(loss, rel=1e-5)) for id_, loss in step_7_losses.items()
    ]

    # Samples are ranked by their loss relative to the loss of their step.
    ratios = defaultdict(list)
    for step_loss, losses in steps:
        for id_, loss in losses.items():
            ratios[id_].append(loss / step_loss)
    means = sorted(((np.mean(values), id_) for id_, values in ratios.items()), reverse=True)
    assert [row[1:] for row in ask("highest loss")] == [
        (*names[id_], pytest.approx(mean, rel=1e-5)) for mean, id_ in means
    ]

    # The guide's query is for the checkpoint of step 5.
    uses = defaultdict(list)
    for _, losses in steps[:5]:
        for id_ in losses:
            uses[BY_DOC_ID[id_].source].append(id_)
    assert {row[1:] for row in ask("trained this model")} == {
        ("d-128", "d", source, len(set(ids)), len(ids)) for source, ids in uses.items()
    }

    # The model was trained on six photos, of which later.png was rejected afterwards.
    [(_, pin, num_documents, no_longer_kept)] = ask("data back")
    assert (num_documents, no_longer_kept) == (6, 1)
    pinned_documents = read_documents(folder / "workspace" / pin)
    assert {document.doc_id for document in pinned_documents} == set(ratios)


def test_training_views_share_their_column_names(con):
    assert_shared_columns_are_documented(con)
