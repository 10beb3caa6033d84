"""``nextscale audit RECIPE``: the share of bad samples in each subset, from a random sample.

Large datasets are collections of subsets, such as one per kind of edit, and a subset with many bad
samples is best dropped as a whole. The paper drops those with more than 5% (section 5.3.1). The
command writes a page on which a person marks bad samples, and counts the marks.
"""

import argparse
import csv
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path
from typing import Any

import duckdb
import numpy as np

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError, Pixels, decode, resize_crop
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal, quote
from nextscale.pipelines.arguments import add_recipe
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.decisions.rules import check_expression
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.pages import html
from nextscale.pipelines.pages.templates import TEMPLATES
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.reports.contact_sheets import PICK_ORDER, image_uri, read_samples, shrink

MAX_BAD_SHARE = 0.05
IMAGE_SIDE = 200  # pixels of the longer side on the page
_Z = 1.959964  # of the normal distribution, for 95%


@dataclass(frozen=True)
class Item:
    """A sample of a subset."""

    sample_id: str
    is_bad: bool | None  # None: not judged yet
    values: dict[str, Any]  # the columns of the condition
    images: tuple[str, ...] = ()  # data URIs
    text: str = ""


@dataclass(frozen=True)
class Subset:
    """A subset with a random sample of its items."""

    name: str
    num_samples: int
    items: tuple[Item, ...]

    @property
    def num_judged(self) -> int:
        return sum(item.is_bad is not None for item in self.items)

    @property
    def num_bad(self) -> int:
        return sum(item.is_bad is True for item in self.items)

    @property
    def interval(self) -> tuple[float, float]:
        return confidence_interval(self.num_bad, self.num_judged)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_recipe(parser)
    parser.add_argument(
        "--by", default="source", metavar="SQL", help="what names the subset (default: source)"
    )
    parser.add_argument(
        "--bad", metavar="SQL", help="a condition for bad samples, such as 'edit_followed < 3'"
    )
    parser.add_argument("--kept", action="store_true", help="only samples that the dataset keeps")
    parser.add_argument("--samples", type=int, default=100, help="per subset (default: 100)")
    parser.add_argument("--marks", help="the CSV file that the page saves")
    parser.add_argument("--output", help="the page (default: audit.html in the workspace)")


def run_command(args: argparse.Namespace) -> None:
    recipe = load_recipe(args.recipe, args.overrides)
    if recipe.media not in ("image", "pair"):
        raise ConfigError(f"audit: the recipe contains media `{recipe.media}`, expected images")
    if args.samples < 1:
        raise ConfigError(f"--samples is {args.samples}: use at least 1")
    marks = {} if args.marks is None else read_marks(args.marks)
    path = args.output or recipe.storage.path("audit.html")
    html.check_page(path)
    decided = snapshot.decided(recipe.storage, recipe.dataset, recipe.sources)
    with catalog.connect(recipe.storage) as con:
        subsets = draw(con, decided, args.by, args.bad, args.samples, marks, args.kept)
        shown = [replace(subset, items=_with_images(con, recipe, subset)) for subset in subsets]
    page = html.render(TEMPLATES, "audit.html", "audit.js", dataset=recipe.dataset, subsets=shown)
    print(html.write_page(path, page))
    for line in describe(subsets, args.by):
        print(line)


def draw(
    con: duckdb.DuckDBPyConnection,
    decided: Decided,
    by: str = "source",
    bad: str | None = None,
    num_samples: int = 100,
    marks: dict[str, bool] | None = None,
    only_kept: bool = False,
) -> list[Subset]:
    """Draw samples that did not fail from each subset. The choice depends only on their ids.

    ``by`` and ``bad`` are SQL expressions over the columns for rules. With ``bad``, only samples
    are drawn for which it has a value, and ``marks`` take precedence. Raises ConfigError.
    """
    columns = decided.columns(con)
    check_expression(by, columns, "--by")
    names = [name for name in columns.names if bad and re.search(rf"\b{re.escape(name)}\b", bad)]
    if bad is not None and (kind := check_expression(bad, columns, "--bad")) != "BOOLEAN":
        raise ConfigError(f"--bad: `{bad}` is {kind}, expected a condition")
    is_judged = "true" if bad is None else f"({bad}) IS NOT NULL"
    if only_kept:
        kept = f"FROM ledger WHERE dataset = {literal(decided.dataset)} AND status = 'kept'"
        is_judged += f" AND sample_id IN (SELECT sample_id {kept})"
    rows = con.execute(
        f"SELECT coalesce(CAST(({by}) AS VARCHAR), '') AS subset, sample_id, ({bad or 'NULL'}), "
        f"count(*) OVER (PARTITION BY subset), {', '.join([*map(quote, names), '1'])} "
        f"FROM ({decided.scores}) WHERE error IS NULL AND {is_judged} QUALIFY row_number() OVER "
        f"(PARTITION BY subset ORDER BY {PICK_ORDER}) <= ? ORDER BY subset, {PICK_ORDER}",
        [num_samples],
    ).fetchall()
    if not rows:
        raise ConfigError(f"no sample has a value for `{bad or by}`: run `nextscale curate` first")
    return [
        Subset(
            name,
            members[0][3],
            tuple(
                Item(id_, (marks or {}).get(id_, is_bad), dict(zip(names, values, strict=False)))
                for _, id_, is_bad, _, *values in members
            ),
        )
        for name, members in ((name, list(group)) for name, group in groupby(rows, lambda r: r[0]))
    ]


def confidence_interval(count: int, total: int) -> tuple[float, float]:
    """Return the 95% interval of a share (E. B. Wilson, "Probable inference", 1927)."""
    if total == 0:
        return 0.0, 1.0
    share, z2 = count / total, _Z**2
    centre = (share + z2 / (2 * total)) / (1 + z2 / total)
    spread = _Z / (1 + z2 / total) * (share * (1 - share) / total + z2 / (4 * total**2)) ** 0.5
    return max(0.0, centre - spread), min(1.0, centre + spread)


def describe(subsets: Sequence[Subset], by: str) -> Iterable[str]:
    """Yield a line per subset, and the rule that drops those with too many bad samples."""
    if not any(subset.num_judged for subset in subsets):
        yield "Mark the bad samples on the page, save the marks, and pass the file with --marks."
        return
    width = max(len(html.clean(subset.name, 40)) for subset in subsets)
    dropped = []
    for subset in subsets:
        low, high = subset.interval
        share = subset.num_bad / max(subset.num_judged, 1)
        if share > MAX_BAD_SHARE:
            dropped.append(literal(subset.name))
        is_certain = not low <= MAX_BAD_SHARE <= high
        yield (
            f"{html.clean(subset.name, 40):<{width}}  {subset.num_bad:>4} of {subset.num_judged} "
            f"bad, {share:.1%} ({low:.1%} to {high:.1%})" + ("" if is_certain else ", uncertain")
        )
    if dropped:
        condition = f"coalesce(CAST(({by}) AS VARCHAR), '') NOT IN ({', '.join(dropped)})"
        yield f"More than {MAX_BAD_SHARE:.0%} are bad. To drop these subsets, add to decide.rules:"
        yield f"  - name: bad_subset\n    keep: >-\n      {condition}"


def read_marks(path: str) -> dict[str, bool]:
    """Return whether each marked sample is bad. Raises ConfigError."""
    try:
        with Path(path).open(encoding="utf-8", newline="") as file:
            return {row["sample_id"]: row["bad"] == "1" for row in csv.DictReader(file)}
    except (OSError, UnicodeDecodeError, KeyError, csv.Error) as error:
        raise ConfigError(
            f"--marks {path}: {error}. Use the file that the page saves, with sample_id and bad"
        ) from None


def _with_images(
    con: duckdb.DuckDBPyConnection, recipe: Recipe, subset: Subset
) -> tuple[Item, ...]:
    ids = [item.sample_id for item in subset.items]
    found: dict[str, dict[str, Any]] = {
        row["sample_id"]: {"images": _images(row), "text": row["shown"] or ""}
        for row in read_samples(con, recipe.sources, recipe.dataset, ids)
    }
    return tuple(replace(item, **found.get(item.sample_id, {})) for item in subset.items)


def _images(row: dict[str, Any]) -> tuple[str, ...]:
    """Return the images of a sample. Those of a pair are followed by their difference."""
    files = [*(row.get("input_bytes") or ()), row["bytes"]]
    try:
        images = [shrink(decode(file or b"", IMAGE_SIDE).rgb, IMAGE_SIDE) for file in files]
    except DecodeError:
        return ()
    if len(images) == 2:
        images.append(_difference(*images))
    return tuple(map(image_uri, images))


def _difference(before: Pixels, after: Pixels) -> Pixels:
    """Return where two images differ: brighter for a larger difference."""
    if before.shape != after.shape:
        before, _ = resize_crop(before, *after.shape[:2])
    change = np.abs(after.astype(np.int16) - before).max(axis=-1, keepdims=True)
    return np.repeat((change * 2).clip(0, 255).astype(np.uint8), 3, axis=-1)
