"""Every recipe of the guides runs as it is printed, apart from `SMALLER` and the stand-ins.

A new block runs without further code if it only names files of `inputs.INPUTS`.
"""

import json
import math
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import yaml

import nextscale
from nextscale.infra import config
from nextscale.operators.models.thresholds import SIGLIP2, THRESHOLDS
from nextscale.pipelines.recipes.kinds import TRAININGS
from tests.chat_server import chat_server
from tests.guides import inputs, stand_ins
from tests.guides.inputs import PACKING, ROOT, Tree, complete, save_recipe
from tests.pipelines.conftest import this_process
from tests.pipelines.projects import TINY_MODEL, command, select

TUTORIAL = ROOT / "docs/tutorial.md"
GUIDES = sorted(ROOT.glob("docs/guides/*.md"))
PAGES = [ROOT / "README.md", ROOT / "docs/concepts.md", TUTORIAL, *GUIDES]
# These replace the sizes, folders and devices that a test cannot have.
SMALLER = {
    "/data/": "data/",
    "teacher: operators/": f"teacher: {ROOT}/operators/",
    "{00000..00999}": "{00000..00001}",
    "workers: 8, num_gpus: 1": "workers: 1, num_gpus: 0",
    "per_host: 4": "per_host: 4, allow_private: true",
    "{use: infinity,": "{weights: FoundationVision/Infinity, use: infinity,",
    "level: 512": "level: 64",
    "level: 1024": "level: 64",
    "num_tokens: 2_000_000_000": "num_tokens: 300",
    "until_step: 40000": "until_step: 1",
    "tokens: 5_000_000": "tokens: 1_000",
    "aesthetic > 5.5": "aesthetic > 4.5",  # The bundled model gives lower scores.
    "seeds: 3": "seeds: 2",
    "{hold_out: 0.05}": "{hold_out: 0.25}",
    "steps: 1000": "steps: 3",
    "steps: 10_000": "steps: 2",
    "steps: 50_000": "steps: 2",
    "step-00000600": "step-00000002",
    "trained_scales: 8": "trained_scales: 2",
    "1500, joint_steps: 5500, decoder_steps: 3500": "1, joint_steps: 1, decoder_steps: 1",
    "[128, 256, 384]": "[32, 32]",
}
# These settings replace large defaults. They never replace a key that a block has.
NARROW = {"encoder_channels": [8, 8, 8], "decoder_channels": [8, 8, 8], "semantic_channels": [8, 8]}
SMALLER_DEFAULTS: dict[str, Tree] = {
    "reinforce": {"group_size": 2, "micro_batches": 1},
    "diffusion_training": {"batch_size": 1, "part_size": 64},
    "tokenizer_training": {
        "tokenizer": {"num_codes": 64, **NARROW},
        "learning": {"fit_batches": [1, 0, 0], "level_512_share": 0, "bfloat16": False},
    },
    "comparison": {"num_gpus": 0, "num_cpus": 4},
}
# The inputs have a sample that each rule of these names must reject.
REJECTING_RULES = {"benchmark", "quotes_benchmark", "duplicate", "english", "licence", "no_cat"}


def read_recipes(page: Path) -> list[str]:
    """Return the blocks of YAML, and the files that blocks of `diff` create."""
    # The tutorial's diffs build on each other, so only `make docs` runs them.
    start = "yaml" if page == TUTORIAL else r"yaml|diff\n--- \S+"
    pattern = rf"(?ms)^```(?:{start})\n(.*?)^```$"
    blocks = re.findall(pattern, page.read_text(encoding="utf-8"))
    return [re.sub(r"(?m)^\+", "", block) for block in blocks]


def recipes_of(*kinds: str) -> list[Any]:
    """Return the recipes of these kinds. Those that train or calibrate first are nightly."""
    cases = []
    for page in PAGES:
        for number, block in enumerate(read_recipes(page)):
            tree = yaml.safe_load(block)
            if tree.get("kind", "dataset") in kinds:
                is_slow = "exclude" in tree or "use: latent" in block
                marks = [pytest.mark.nightly] if is_slow else []
                cases.append(pytest.param(page, block, id=f"{page.stem}-{number}", marks=marks))
    return cases


@pytest.fixture(scope="module")
def find_model(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], str]:
    """Return a function that gives the folder of a model's stand-in."""

    @cache
    def find(name: str) -> str:
        folder = tmp_path_factory.mktemp("models") / "model"
        stand_ins.MODELS[name](folder)
        return str(folder)

    return find


@pytest.fixture
def servers() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def requests() -> list[Any]:
    """The requests that the stand-in for the servers of models has answered."""
    return []


@pytest.fixture
def tree(
    block: str,
    find_model: Callable[[str], str],
    servers: ExitStack,
    requests: list[Any],
    list_cache: Path,
    request: pytest.FixtureRequest,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Tree]:
    """The block with its substitutions. The current folder is empty except for `my_lab.py`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    inputs.write_my_lab()
    for printed, smaller in SMALLER.items():
        block = block.replace(printed, smaller)

    if SIGLIP2 in block:
        monkeypatch.setitem(THRESHOLDS, find_model(SIGLIP2), THRESHOLDS[SIGLIP2])
    for name in stand_ins.MODELS:
        if name in block:
            block = block.replace(name, find_model(name))

    def respond(body: Any) -> tuple[int, bytes]:
        requests.append(body)
        return stand_ins.answer(body)

    for address in set(re.findall(r"http://localhost:\d+/v1", block)):
        block = block.replace(address, servers.enter_context(chat_server(respond)))
    if "s3://bucket" in block:
        block = block.replace("s3://bucket", request.getfixturevalue("s3"))

    Path("block.yaml").write_text(block, encoding="utf-8")
    tree = config.read("block.yaml")
    for key, default in SMALLER_DEFAULTS.get(tree.get("kind", ""), {}).items():
        tree[key] = (
            default | tree.get(key, {}) if isinstance(default, dict) else tree.get(key, default)
        )
    yield tree
    sys.modules.pop("my_lab", None)


def test_each_kind_of_recipe_has_a_test() -> None:
    tested = {"dataset", "mixture", "comparison", "rewards", *TRAININGS}
    for page in PAGES:
        assert {
            yaml.safe_load(block).get("kind", "dataset") for block in read_recipes(page)
        } <= tested


def test_no_recipe_or_source_is_printed_inline() -> None:
    """Only blocks run, so a recipe in a sentence or a table could be wrong unnoticed."""
    for page in PAGES:
        text = re.sub(r"(?ms)^```yaml$.*?^```$", "", page.read_text(encoding="utf-8"))
        assert not re.findall(r"{[^{}\n]*\bkind: .*", text), page


def test_every_substitution_is_needed() -> None:
    printed = "".join(block for page in PAGES for block in read_recipes(page))
    assert [text for text in SMALLER if text not in printed] == []


@pytest.mark.nightly
@pytest.mark.parametrize(("page", "block"), recipes_of("dataset"))
def test_a_dataset_keeps_samples_of_each_source(
    page: Path, block: str, tree: Tree, servers: ExitStack, requests: list[Any]
) -> None:
    is_whole = "dataset" in tree
    is_packed = not tree.keys().isdisjoint({*PACKING, "hold_out"})
    if not is_whole:
        tree = complete(PACKING | tree if is_packed else tree)
    elif f"nextscale pack {tree['dataset']}.yaml" in page.read_text(encoding="utf-8"):
        is_packed = True

    for source in tree["sources"]:
        if "downloads" in tree:
            server = stand_ins.create_file_server(Path("site").absolute())
            inputs.write_urls(source["path"], servers.enter_context(stand_ins.running(server)))
        elif source["path"].startswith("s3://"):
            inputs.write_tars(source["path"])
    command("pack" if is_packed else "curate", save_recipe("recipe.yaml", tree))

    with nextscale.connect("recipe.yaml") as con:
        results = con.sql("SELECT source, status, reason FROM results").fetchall()
        [(num_documents,)] = con.sql(
            "SELECT count(*) FROM documents WHERE error IS NULL"
        ).fetchall()
    kept_sources = {source for source, status, _ in results if status == "kept"}
    assert kept_sources == {source["name"] for source in tree["sources"]}, results
    failures = [reason for _, status, reason in results if status == "failed"]
    assert failures == (["blocklist:md5"] if "blocklist" in tree else [])
    assert num_documents > 0

    rules = {rule["name"] for rule in tree.get("decide", {}).get("rules", ())}
    assert rules & REJECTING_RULES <= {reason for *_, reason in results}
    assert bool(requests) == ("base_url" in block)
    if "captions" in tree:
        assert stand_ins.ANSWER in select("SELECT text FROM captions")
    if is_packed:
        assert "no errors found" in command("packs", "verify", "recipe.yaml")


@pytest.mark.integration
@pytest.mark.parametrize(("page", "block"), recipes_of("mixture"))
def test_a_mixture_packs_each_component(page: Path, tree: Tree) -> None:
    command("pack", save_recipe("mixture.yaml", tree))
    packed = select(
        "SELECT DISTINCT source FROM pack_plan JOIN documents USING (doc_id) "
        f"WHERE pack_set = '{tree['name']}' AND pack IS NOT NULL",
        tree["workspace"],
    )
    assert len(packed) == len(tree["components"])


def serve_rewards(servers: ExitStack) -> str:
    """Start the reward server that the guide shows, and return its address."""
    from nextscale.lab.reinforce.reward_operators import RewardOperators
    from nextscale.lab.reinforce.reward_server import create_server

    [case] = recipes_of("rewards")
    Path("rewards.yaml").write_text(case.values[1], encoding="utf-8")
    server = create_server(config.load(RewardOperators, "rewards.yaml"), "127.0.0.1", 0)
    return servers.enter_context(stand_ins.running(server))


@pytest.mark.nightly
@pytest.mark.parametrize(("page", "block"), recipes_of(*TRAININGS))
def test_a_training_updates_its_model(page: Path, tree: Tree, servers: ExitStack) -> None:
    for reward in tree.get("rewards", ()):
        reward["base_url"] = serve_rewards(servers)
    if "continue_from" in tree:
        tree = {"model": TINY_MODEL} | tree
    command("train", save_recipe("recipe.yaml", tree))

    output = Path(tree["output"])
    assert output.exists()
    log = (output.with_suffix(".training") if output.is_file() else output) / "log.jsonl"
    entries = [json.loads(line) for line in log.read_text().splitlines()]
    *_, last = (entry for entry in entries if "gradient_norm" in entry)
    assert 0 < last["gradient_norm"] < math.inf
    if tree["kind"] in ("decoder_training", "reinforce"):
        assert last["step"] == tree["steps"]


@pytest.mark.nightly
@pytest.mark.parametrize(("page", "block"), recipes_of("comparison"))
def test_a_comparison_judges_each_variant(page: Path, tree: Tree, ray_session: None) -> None:
    with this_process():  # Only the trainings need Ray, and they share one worker.
        command("compare", save_recipe("experiment.yaml", tree))
    judged = select("SELECT DISTINCT variant FROM comparisons")
    for name in tree["variants"].keys() - {"baseline"}:
        assert any(variant.startswith(name) for variant in judged), judged
