"""Compare the image starter's decisions on crawled pairs with crawls.csv, and with DataComp's.

The pairs were drawn at random from crawled data sets and saved web sites. Each has a label for its
``image`` (`good` or a fault), and one for its ``caption`` (`good` or `useless`). A pair is *junk*
unless both are good. The columns ``image_at``, ``text_at`` and ``metadata_at`` locate its content
as PATH, or as PATH#START+LENGTH in bytes.

Each repository is a source of its own, so that `init` chooses its level.
"""

import csv
import html
import json
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import pandas as pd

import nextscale
from benchmarks.quality.checkouts import PublicFile
from benchmarks.quality.results import Result, count
from nextscale.tools.init.yaml_text import remove_entries

LABELS = Path(__file__).with_suffix(".csv")
SIMILAR_FRACTION = 0.3  # DataComp's best filter by similarity keeps this fraction.


class Pair(NamedTuple):
    """A row of crawls.csv."""

    repository: str
    commit: str
    split: str
    image: str
    caption: str
    image_at: str
    text_at: str
    metadata_at: str


def measure(checkouts: Path, work: Path, split: str) -> list[Result]:
    """Curate the pairs of a split in the folder ``work``, and compare the filters."""
    rows = csv.DictReader(LABELS.read_text(encoding="utf-8").splitlines())
    pairs = [Pair(**row) for row in rows if row["split"] == split]
    tables = []
    for repository in dict.fromkeys(pair.repository for pair in pairs):
        own_pairs = [pair for pair in pairs if pair.repository == repository]
        folder = work / "crawls" / repository.replace("/", "-")
        tables.append(curate(checkouts, folder, own_pairs))
    return compare_filters(pd.concat(tables, ignore_index=True))


def curate(checkouts: Path, folder: Path, pairs: Sequence[Pair]) -> pd.DataFrame:
    """Run the starter for crawls on some pairs, and return their results with their labels."""
    (folder / "pairs").mkdir(parents=True, exist_ok=True)
    for number, pair in enumerate(pairs):
        copy_pair(checkouts, pair, folder / "pairs" / f"{number:04d}")

    recipe = folder / "crawl.yaml"
    recipe.unlink(missing_ok=True)
    nextscale.init("images", folder / "pairs", output=recipe, captions=False, crawl=True)
    # The labels do not cover unsafe images, and their classifier needs seconds for each.
    text = recipe.read_text(encoding="utf-8")
    text = remove_entries(text, "scores.safety", "decide.rules.unsafe")
    recipe.write_text(text, encoding="utf-8")
    # DataComp's filter needs the similarity of all pairs, also of the small ones.
    dataset = nextscale.open(recipe, {"scores.models.gate": None})
    dataset.curate()
    results = dataset.sql("""
        SELECT results.*, samples.caption AS given_text
        FROM results JOIN samples USING (sample_id) ORDER BY results.key
    """)
    results["image_label"] = [pair.image for pair in pairs]
    results["caption_label"] = [pair.caption for pair in pairs]
    return results


def copy_pair(checkouts: Path, pair: Pair, stem: Path) -> None:
    """Write a pair's image, text and metadata to files with this stem, as img2dataset does."""

    def read(location: str) -> bytes:
        path, _, span = location.partition("#")
        content = PublicFile(checkouts, pair.repository, pair.commit, path).read()
        if not span:
            return content
        start, length = map(int, span.split("+"))
        return content[start : start + length]

    text = read(pair.text_at).decode()
    text = json.loads(f'"{text}"') if ".json#" in pair.text_at else html.unescape(text)
    stem.with_suffix(".txt").write_text(text, encoding="utf-8")
    stem.with_suffix(".jpg").write_bytes(read(pair.image_at))  # The content decides the format.
    if pair.metadata_at:
        stem.with_suffix(".json").write_bytes(read(pair.metadata_at))


def passes_basic_filter(row: pd.Series) -> bool:
    """Apply DataComp's basic filter (S. Gadre et al., arXiv:2304.14108).

    Its test for English is left out in its favour, because the sources are English.
    """
    metadata = json.loads(row.metadata) if isinstance(row.metadata, str) else {}
    width = metadata.get("original_width", row.width)
    height = metadata.get("original_height", row.height)
    if pd.isna(width) or min(width, height) < 200 or max(width, height) > 3 * min(width, height):
        return False
    return len(row.given_text.split()) > 2 and len(row.given_text) > 5


def compare_filters(rows: pd.DataFrame) -> list[Result]:
    """Return the junk and the losses of each filter, and the faults that the starter rejects."""
    is_good_image = rows.image_label == "good"
    is_good = is_good_image & (rows.caption_label == "good")
    is_kept = rows.status == "kept"
    similarity = rows.caption_similarity
    filters = {
        "no filter": rows.status.notna(),
        "DataComp, basic": rows.apply(passes_basic_filter, axis=1),
        "DataComp, by similarity": similarity >= similarity.quantile(1 - SIMILAR_FRACTION),
        "starter": is_kept,
    }
    results = []
    for name, passes in filters.items():
        junk_target, loss_target = ("at most 20%", "at most 10%") if name == "starter" else ("", "")
        results.append(count(f"{name}: junk among the kept", ~is_good[passes], junk_target))
        results.append(count(f"{name}: good pairs lost", ~passes[is_good], loss_target))

    for reason in sorted(rows.reason[is_good & ~is_kept].unique()):
        results.append(count(f"good pairs lost as `{reason}`", rows.reason[is_good] == reason))
    for label in sorted(rows.image_label[~is_good_image].unique()):
        results.append(count(f"`{label}` rejected", ~is_kept[rows.image_label == label]))
    has_useless_text = is_good_image & ~is_good
    results.append(count("good images with useless texts rejected", ~is_kept[has_useless_text]))
    return results
