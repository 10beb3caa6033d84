"""Duplicates of real images: from files to decisions, and the recall of each kind of alteration."""

import importlib.util
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from nextscale.infra.tables.records import load_record
from nextscale.pipelines.decisions.columns import ScoredPart
from nextscale.pipelines.decisions.decide import Decision
from nextscale.pipelines.decisions.duplicates.find import Duplicates, DuplicatesPhase, Perceptual
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.sources.parts import dataset_parts

UNUSUAL_NAME = 'evil <b>&amp;" \u202e name \U0001f469\u200d\U0001f680.png'
EQUAL_FILES = ({"coffee.png", "no caption.png"}, {"astronaut.png", UNUSUAL_NAME})
SIMILAR_IMAGES = ("chelsea.png", "soft.png", "below_level.webp", "tiny.png")  # The first is best.


def read_column(storage, record, name):
    """Return the values of a column by sample_id."""
    tables = [storage.read_table(record.path(part)) for part in range(len(record.parts))]
    return {row["sample_id"]: row[name] for table in tables for row in table.to_pylist()}


def test_one_image_of_each_group_is_kept(curated):
    storage = curated.storage
    samples = load_record(storage, "samples/some")
    scores = load_record(storage, "scores/some/heuristics")
    keys = read_column(storage, samples, "key")
    config = Duplicates(
        prefer=("width * height", "clarity"), perceptual=Perceptual(max_difference=None)
    )
    parts = tuple(
        ScoredPart(part, (scores,)) for part in dataset_parts(curated.sources, (samples,))
    )

    # Equal files are both exact and perceptual duplicates, and similar images only perceptual.
    records = [
        DuplicatesPhase("unique", kind, parts, config).materialize(storage)
        for kind in ("exact", "perceptual")
    ]
    groups_by_kind = []
    for record in records:
        groups = {}
        for id_, group in read_column(storage, record, "group").items():
            groups.setdefault(group, set()).add(keys[id_])
        groups_by_kind.append({frozenset(group) for group in groups.values() if len(group) > 1})
    exact_groups = {frozenset(group) for group in EQUAL_FILES}
    assert groups_by_kind == [exact_groups, exact_groups | {frozenset(SIMILAR_IMAGES)}]

    # The rule keeps the best similar image, and the equal file with the lowest id.
    rule = Rule(name="unique", keep="NOT exact_duplicate AND NOT perceptual_duplicate")
    parts = tuple(replace(part, duplicates=tuple(records)) for part in parts)
    decisions = Decision("unique", parts, Decide(rules=(rule,))).materialize(storage)
    status = {keys[id_]: s for id_, s in read_column(storage, decisions, "status").items()}
    assert [status.pop(name) for name in SIMILAR_IMAGES] == ["kept", *["rejected"] * 3]
    ids = {key: id_ for id_, key in keys.items()}
    for group in EQUAL_FILES:
        kept = [name for name in group if status.pop(name) == "kept"]
        assert kept == [min(group, key=ids.get)]
    failed = {"cut_off.jpg", "page.jpg", "half.png"}  # half.png also equals coffee.png
    assert {name for name, s in status.items() if s == "failed"} == failed
    assert "rejected" not in status.values()


@pytest.fixture(scope="module")
def benchmark():
    """The benchmark, so that this test checks the numbers that it prints."""
    path = Path(__file__).parents[4] / "benchmarks/duplicates.py"
    spec = importlib.util.spec_from_file_location("duplicates_benchmark", path)
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module


# Minimum share of images whose altered copy is found with a radius of 4 and 8 bits.
RECALL = {
    "the same file": (1, 1),
    "JPEG q95": (1, 1),
    "JPEG q75": (1, 1),
    "JPEG q50": (1, 1),
    "JPEG q30": (1, 1),
    "WebP q80": (1, 1),
    "WebP q30": (0.95, 1),
    "size x 0.25": (0.95, 1),
    "size x 0.5": (1, 1),
    "size x 1.5": (1, 1),
    "size x 2": (1, 1),
    "size x 0.25, JPEG q50": (0.95, 1),
    "width x 0.8": (0.85, 1),
    "grey": (1, 1),
    "saturation x 1.6": (0.85, 1),
    "contrast x 1.3": (0.85, 1),
    "brightness x 1.2": (0.85, 1),
    "hue rotated by 28 degrees": (0.6, 0.9),
    "small watermark in a corner": (0.85, 1),
    "large watermark in the centre": (0.85, 0.95),
    "cropped 2%": (0.75, 0.95),
    "cropped 5%": (0.2, 0.5),
    "white border of 2%": (0.1, 0.5),
}
# At 64 pixels, a cell of the thumbnail has only 2 x 2 of them, and JPEG artefacts remain in it.
CONFIRMED = {"size x 0.25, JPEG q50": 0.85}
# Alterations that a DCT hash never finds, and those that it finds rarely.
NEVER_FOUND = {"mirrored", "rotated by 90 degrees", "cropped 20%", "white border of 5%"}
RARELY_FOUND = {"cropped 5%, one corner", "cropped 10%", "black bars of 10%"}


@pytest.mark.integration
def test_each_alteration_is_found_with_its_expected_recall(benchmark, photos):
    files = [path for path in sorted(photos.iterdir()) if path.suffix in (".png", ".jpg")]
    images = [benchmark.decode(file.read_bytes(), 256).rgb for file in files]
    variants = benchmark.hash_variants(images)
    assert variants.variants.keys() == RECALL.keys() | NEVER_FOUND | RARELY_FOUND

    # `distances` counts the differing hash bits between each image and its altered copy.
    for name, (recall_at_4, recall_at_8) in RECALL.items():
        distances = variants.distances(name)
        assert (distances <= 4).mean() >= recall_at_4, name
        assert (distances <= 8).mean() >= recall_at_8, name
        # The thumbnails must also confirm compressed and resized copies.
        if name.startswith(("JPEG", "WebP", "size")):
            assert variants.confirmed(name).mean() >= CONFIRMED.get(name, recall_at_4), name
    for name in NEVER_FOUND:
        assert (variants.distances(name) <= 4).mean() == 0, name

    # `equal_files` is the share of copies whose bytes equal the original.
    assert variants.equal_files("the same file") == 1
    assert variants.equal_files("JPEG q95") == variants.equal_files("size x 0.5") == 0

    # The first value counts the pairs of different images within the radius.
    for radius in (4, 8):
        assert variants.false_pairs(radius)[0] == 0
