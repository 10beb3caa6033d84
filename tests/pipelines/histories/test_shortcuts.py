"""A shortcut changes nothing but the work: random histories end alike with it and without it.

Two datasets take overlapping languages from one growing source, and a mixture packs both. Each
picture has a near-duplicate in another language, and resembles a third picture by its embedding.
"""

import io
import json
import os
import random
from collections import Counter
from contextlib import ExitStack, chdir
from dataclasses import dataclass, field, replace
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import pytest
from PIL import Image

import nextscale
from nextscale.infra.sql import outcomes
from nextscale.operators.operator import Operator
from nextscale.pipelines.decisions.duplicates import embeddings, find
from nextscale.pipelines.decisions.duplicates.index import Index
from nextscale.pipelines.mixtures import components
from nextscale.pipelines.stages import inputs
from nextscale.pipelines.stages.score import score
from nextscale.pipelines.summary import counts
from tests.pipelines.histories import media
from tests.pipelines.histories.driver import decode_document, small_limits
from tests.pipelines.histories.inputs import family_of
from tests.pipelines.projects import command, select

SHORTCUTS = ("early rules", "gates", "followers", "mixtures", "outcomes", "index")
SEEDS = range(int(os.environ.get("NEXTSCALE_HISTORIES", "0")))
LANGUAGES = ("en", "de", "fr", "it")
DATASETS = ("first", "second")
NUM_FAMILIES = 20
NUM_FIRST_FILES = 30

work: Counter[str] = Counter()  # A run copies its operators, so they cannot count in a field.
embedded_keys: list[str] = []


@dataclass(frozen=True)
class Embedding(Operator):
    """Stands for an encoder, to which the pictures of two neighbouring families look alike."""

    version = 1
    reads = ("image", "key", "error")
    writes = pa.schema([("embedding", pa.list_(pa.float16())), ("beauty", pa.int64())])

    def __call__(self, batch: pa.Table) -> pa.Table:
        embedded_keys.extend(batch["key"].to_pylist())
        families = [family_of(media.read_pixels(image)) for image in nextscale.images_of(batch)]
        vectors = [np.random.default_rng(family // 2).normal(size=64) for family in families]
        units = [(vector / np.linalg.norm(vector)).astype(np.float16) for vector in vectors]
        batch = batch.append_column("embedding", pa.array(units, self.writes[0].type))
        return batch.append_column("beauty", pa.array([n % 3 for n in families], pa.int64()))


@dataclass(frozen=True)
class Heuristics(media.ContentScores):
    """Runs before any network, so that a gate can use its scores in the same pass."""

    needs_device = False


@dataclass(frozen=True)
class Night:
    """The new files of one night, and the settings of its runs."""

    contents: list[int]
    languages: dict[str, tuple[str, ...]]  # The keys are the datasets.
    min_quality: int
    hold_out: dict[str, float]
    overrides: list[str] = field(default_factory=list)  # Only the first dataset has these lines.


def draw_history(seed: int, num_nights: int, holding_out: tuple[str, ...]) -> list[Night]:
    """Return nights in which the datasets ``holding_out`` start their split at some point."""
    rng = random.Random(seed)
    contents = rng.sample(range(4, 4 + 2 * NUM_FAMILIES), 2 * NUM_FAMILIES)
    first_split = rng.randrange(num_nights)
    # The first night has most files, so that each component gets documents, and the index stays.
    later = contents[NUM_FIRST_FILES:]
    files = [
        contents[:NUM_FIRST_FILES],
        *(later[n :: num_nights - 1] for n in range(num_nights - 1)),
    ]
    nights = []
    for number in range(num_nights):
        languages = {
            "first": ("en", "fr"),
            "second": rng.choice([("de",), ("de", "fr"), ("de", "it")]),
        }
        has_split = number >= first_split
        hold_out = {name: 0.3 * (has_split and name in holding_out) for name in DATASETS}
        named = rng.sample(files[0], 2) if number else []
        overrides = [f"0/{content}.png,{rng.choice(['keep', 'drop'])}" for content in named]
        nights.append(Night(files[number], languages, rng.randint(1, 2), hold_out, overrides))
    return nights


def write_files(number: int, night: Night) -> None:
    folder = Path("pool", str(number))
    folder.mkdir(parents=True)
    for content in night.contents:
        image = Image.open(io.BytesIO(media.create_image(content)))
        is_small = content % 7 == 0
        image.reduce(2 if is_small else 1).save(folder / f"{content}.png")
        (folder / f"{content}.txt").write_text(f"A pattern with number {content}.")
        (folder / f"{content}.json").write_text(json.dumps({"language": LANGUAGES[content % 4]}))
    Path("overrides.csv").write_text("\n".join(night.overrides))


def write_recipes(night: Night, turned_off: tuple[str, ...]) -> None:
    content = {"use": f"{__name__}:Heuristics", "column": "image", "offset": 0}
    model = {"name": "model", "operators": [{"use": f"{__name__}:Embedding"}]}
    model["gate"] = None if "gates" in turned_off else "rules"
    for name in DATASETS:
        language = f"(metadata->>'language') IN {night.languages[name]}"
        if "early rules" in turned_off:
            language += " AND width > 0"
        rules = [
            {"name": "language", "keep": language},
            {"name": "quality", "keep": f"quality >= {night.min_quality}"},
            {"name": "copy", "keep": "NOT (perceptual_duplicate OR semantic_duplicate)"},
            {"name": "best", "top": 0.9, "by": "content"},
        ]
        recipe = {
            "dataset": name,
            "workspace": "workspace",
            "sources": [{"name": "pool", "kind": "folder", "path": "pool"}],
            "overrides": "overrides.csv" if name == "first" else None,
            "scores": [{"name": "cheap", "operators": ["perceptual_hash", content]}, model],
            "duplicates": {"exact": False, "semantic": {"threshold": 0.9, "probes": 256}},
            "decide": {"rules": rules},
            "hold_out": night.hold_out[name],
            "documents": {"level": media.LEVEL},
            "tokenizer": {"use": f"{media.__name__}:ContentTokenizer"},
            "tokenize": {"operator": {"rate": 0}},
        }
        Path(f"{name}.yaml").write_text(json.dumps(recipe))

    parts = [{"name": name, "recipe": f"{name}.yaml", "share": 1} for name in DATASETS]
    parts[0]["where"] = "beauty > 0"
    mixture = {"kind": "mixture", "name": "both", "workspace": "workspace", "components": parts}
    mixture |= {"packing": {"tokens_per_pack": 128}, "drop_captions": 0}
    Path("both.yaml").write_text(json.dumps(mixture))


def patch_product(stack: ExitStack, turned_off: tuple[str, ...]) -> None:
    """Count the work, and turn off the shortcuts for which a recipe has no setting."""

    def count(owner, name, measure):
        function = getattr(owner, name)

        def counted(*arguments):
            result = function(*arguments)
            work[name] += measure(result)
            return result

        stack.enter_context(patch.object(owner, name, counted))

    count(inputs, "read_media", len)
    count(media.ContentTokenizer, "encode", len)
    count(find, "find_duplicates", lambda result: result.counts["searched"])
    count(counts, "_join_part", lambda result: 1)

    def find_nothing(stored, parts):
        return [None] * len(parts)

    def load_no_index(self, *_):
        return Index(self._num_clusters)

    switches = {
        "followers": [(score, "_find_followers", lambda *_: ())],
        "mixtures": [(components, "_selective_components", lambda *_: [])],
        "outcomes": [(module, "find_stored", find_nothing) for module in (counts, outcomes)],
        "index": [(find.DuplicatesPhase, "_load_index", load_no_index)],
    }
    for name in turned_off:
        for owner, attribute, replacement in switches.get(name, ()):
            stack.enter_context(patch.object(owner, attribute, replacement))
    stack.enter_context(patch.object(embeddings, "EXACT_ROWS", 4))  # More rows get an index.


def read_packs(name: str) -> list[list[int]]:
    """Return the contents in each pack."""
    if not Path("workspace/packs", name, "_table.json").exists():
        return []
    packs = nextscale.open_packs(f"workspace/packs/{name}")
    documents = (packs[number].documents for number in range(len(packs)))
    return [[decode_document(document).content for document in pack] for pack in documents]


def families_in(packs: list[list[int]]) -> set[int]:
    return {family_of(content) for pack in packs for content in pack}


def replay(folder: Path, history: list[Night], turned_off: tuple[str, ...] = ()):
    """Return what users see after each night, and all the work."""
    folder.mkdir()
    work.clear()
    embedded_keys.clear()
    media.scored_ids.clear()
    seen = []
    with chdir(folder), small_limits(), ExitStack() as stack:
        patch_product(stack, turned_off)
        for number, night in enumerate(history):
            write_files(number, night)
            write_recipes(night, turned_off)
            has_split = any(night.hold_out.values())
            # A dataset's own run cannot know that a mixture is about to ask for more of its rows.
            if not has_split or Path("workspace/held_out").exists():
                command("curate", "second.yaml", "max_lost=1")
            command("pack", "both.yaml", "--yes", "max_lost=1")
            decisions = select("SELECT dataset, sample_id, status, reason, repeats FROM decisions")
            kept = select("SELECT dataset, sample_id FROM outcomes WHERE status = 'kept'")
            roles = "SELECT coalesce(dataset, mixture), sample_id, role FROM held_out"
            seen.append(
                {
                    "decisions": decisions,
                    "outcomes": kept,
                    "split": select(roles) if has_split else [],
                    "training": read_packs("both"),
                    "validation": read_packs("both-validation"),
                }
            )
    assert len(set(embedded_keys)) == len(embedded_keys), "an image is embedded twice"
    assert len(set(media.scored_ids)) == len(media.scored_ids), "an image is scored twice"
    return seen, work + Counter(scored=len(media.scored_ids), embedded=len(embedded_keys))


def compare(folder: Path, history: list[Night], switches: list[tuple[str, ...]]) -> list[Counter]:
    """Check each way to turn off shortcuts, and return the work that these save."""
    expected, least_work = replay(folder / "with", history)
    for night in expected:
        trained, held_out = (families_in(night[split]) for split in ("training", "validation"))
        assert trained
        assert trained.isdisjoint(held_out)

    savings = []
    for number, turned_off in enumerate(switches):
        seen, all_work = replay(folder / f"without-{number}", history, turned_off)
        assert seen == expected, turned_off
        # A selective mixture counts the outcomes once more, after it has chosen its documents.
        known_costs = {"_join_part"} if "mixtures" in turned_off else set()
        assert (least_work - all_work).keys() <= known_costs, turned_off
        savings.append(all_work - least_work)
    return savings


@pytest.mark.integration
@pytest.mark.promise
def test_all_shortcuts_together_only_save_work(tmp_path):
    [saved] = compare(tmp_path, draw_history(1, 2, holding_out=("first",)), [SHORTCUTS])
    assert saved


@pytest.mark.nightly
def test_each_shortcut_saves_its_own_kind_of_work(tmp_path):
    languages = {"first": ("en", "fr"), "second": ("de",)}  # No recipe asks for Italian.
    nights = draw_history(0, 2, holding_out=())
    history = [replace(night, languages=languages, min_quality=1) for night in nights]
    savings = compare(tmp_path, history, [(name,) for name in SHORTCUTS])
    kinds = ("scored", "embedded", "read_media", "encode", "_join_part", "find_duplicates")
    assert [kind for kind, saved in zip(kinds, savings, strict=True) if not saved[kind]] == []


@pytest.mark.nightly
@pytest.mark.parametrize("seed", [2, *SEEDS])
def test_a_shortcut_changes_no_random_history(seed, tmp_path):
    holding_out = [(), ("second",), DATASETS][seed % 3]
    switches = [(SHORTCUTS[seed % len(SHORTCUTS)],), SHORTCUTS]
    compare(tmp_path, draw_history(seed, 3, holding_out), switches)


@pytest.mark.nightly
def test_a_dropped_image_moves_no_cut_off_if_a_rule_hides_its_copy(tmp_path):
    languages = {"first": ("en", "fr"), "second": ("de",)}
    hold_out = dict.fromkeys(DATASETS, 0.0)
    # Ten families pass the rules of the first dataset, so `top` rejects one if it counts all.
    contents = [41, 45, *(4 * number for number in range(1, 11))]
    history = [Night(contents, languages, 0, hold_out, ["0/40.png,drop"])]
    compare(tmp_path, history, [("early rules",)])


def test_a_drop_reaches_the_copies_of_an_image_that_an_early_rule_rejects(tmp_path):
    languages = {"first": ("en", "fr"), "second": ("en",)}
    hold_out = dict.fromkeys(DATASETS, 0.0)
    # The contents 14 and 15 show one picture, and no recipe asks for the language of 15.
    history = [Night(list(range(8, 20)), languages, 0, hold_out, ["0/15.png,drop"])]
    [night], _ = replay(tmp_path / "project", history)
    assert [row[3] for row in night["decisions"]].count("override") == 2


@pytest.mark.nightly
def test_copies_in_two_datasets_stay_on_one_side_of_the_split_as_the_source_grows(tmp_path):
    """Each picture has a copy in both datasets, and an early rule hides the other dataset's."""
    languages = {"first": ("en", "fr"), "second": ("de", "it")}
    hold_out = dict.fromkeys(DATASETS, 0.3)
    history = [Night(list(new), languages, 0, hold_out) for new in (range(4, 32), range(32, 44))]
    nights, _ = replay(tmp_path / "project", history)
    trained, held_out = (families_in(nights[-1][split]) for split in ("training", "validation"))
    assert trained
    assert held_out
    assert trained.isdisjoint(held_out)


@pytest.mark.nightly
def test_recipes_with_other_early_rules_score_a_new_image_once(tmp_path):
    languages = {"first": ("en", "fr"), "second": ("de", "fr")}
    hold_out = dict.fromkeys(DATASETS, 0.0)
    history = [Night(list(new), languages, 0, hold_out) for new in (range(8, 12), range(12, 16))]
    _, all_work = replay(tmp_path / "project", history)
    assert all_work["scored"] == 6  # No recipe asks for the two Italian images.
