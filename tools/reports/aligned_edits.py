"""The report's section on edits whose images are aligned in the documents."""

from typing import Any, NamedTuple

import duckdb
import numpy as np

from nextscale.infra.image.alignment import IDENTITY, align_images
from nextscale.infra.image.pixels import DecodeError, Pixels, decode
from nextscale.infra.sql.queries import literal
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.tools.reports.contact_sheets import (
    LARGE,
    THUMBNAIL,
    Preview,
    difference_image,
    image_uri,
    place_side_by_side,
    read_samples,
    shrink,
)

NUM_EXAMPLES = 6


class AlignmentSection(NamedTuple):
    """How many of the edits that the decisions keep have moved, with examples."""

    num_moved: int
    num_selected: int
    examples: list[list[Preview]]  # Each has the originals, the aligned images and the differences.


def alignment_section(
    con: duckdb.DuckDBPyConnection, recipe: Recipe, decided: Decided
) -> AlignmentSection | None:
    """Return the section with examples of all sizes of movements, or None if nothing has moved."""
    if not getattr(recipe, "aligns_edits", False):  # Only recipes of edits have this property.
        return None
    if "alignment" not in con.sql(decided.scores).columns:  # The scores are older than the recipe.
        return None

    selected = (
        f"FROM ({decided.scores}) WHERE sample_id IN (SELECT sample_id FROM decisions "
        f"WHERE dataset = {literal(recipe.dataset)} AND status = 'kept')"
    )
    has_moved = f"alignment <> {IDENTITY.ravel().tolist()}::FLOAT[]"
    counts = con.sql(f"SELECT count(*) FILTER ({has_moved}), count(*) {selected}")
    [(num_moved, num_selected)] = counts.fetchall()
    if not num_moved:
        return None

    order = "ORDER BY shift DESC, sample_id"
    chosen = con.sql(
        f"SELECT DISTINCT ON (tile) sample_id, shift, alignment FROM (SELECT *, "
        f"ntile({NUM_EXAMPLES}) OVER ({order}) AS tile {selected} AND {has_moved}) {order}"
    ).fetchall()
    examples = []
    for sample_id, shift, alignment in chosen:
        for row in read_samples(con, recipe.sources, recipe.dataset, [sample_id], recipe.blocklist):
            if row["error"] is None:
                examples.append(_preview_alignment(row, shift, alignment))
    return AlignmentSection(num_moved, num_selected, examples)


def _preview_alignment(row: dict[str, Any], shift: float, alignment: list[float]) -> list[Preview]:
    """Return previews of a pair's originals, its aligned images, and the differences of both."""
    try:
        before = decode(row["input_bytes"][0], LARGE).rgb
        after = decode(row["bytes"], LARGE).rgb
    except DecodeError as error:
        return [Preview(row["key"], problem=error.type)]

    def show(note: str, key: str, *images: Pixels, caption: str = "") -> Preview:
        uri = image_uri(place_side_by_side([shrink(rgb, THUMBNAIL) for rgb in images]))
        return Preview(key, note, caption, row["credit"], uri, is_pair=True)

    aligned = align_images(before, after, np.reshape(alignment, (2, 3)))
    differences = difference_image(before, after), difference_image(*aligned)
    return [
        show(f"moved by {shift:.0f} px", row["key"], before, after, caption=row["shown"] or ""),
        show("aligned", "input and output", *aligned),
        show("differences", "before and after the alignment", *differences),
    ]
