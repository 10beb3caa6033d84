"""Look up samples by id for display, with their captions and credits.

All code that shows samples must use `look_up`. It gives blocklisted, taken-down and unsafe samples
an error, so that their media are never read.
"""

from collections.abc import Sequence

import duckdb
import pyarrow as pa

from nextscale.infra.schema import FORGOTTEN, SAMPLES, SOURCE_TEXTS, UNCERTAIN_COPY
from nextscale.infra.tables import forgotten

# The metadata fields that may name the author and the licence, in order of preference.
CREDIT_KEYS = ("attribution", "credit", "author", "photographer", "artist")
LICENCE_KEYS = ("licence", "license")
VIEWS = "samples captions scores decisions"
"""The views that `look_up` reads, as a ``query`` for `catalog.connect`."""
UNSAFE_RULE = "unsafe"  # The starters give this name to the rule of their NSFW classifier.
UNSAFE_ERROR = {"stage": "hidden", "type": UNSAFE_RULE, "message": "it fails the rule `unsafe`"}


def look_up(
    con: duckdb.DuckDBPyConnection, dataset: str, ids: Sequence[str], *, shows_unsafe: bool = False
) -> pa.Table:
    """Return the rows of `samples` with the given ids, prepared for display.

    Args:
        con: A connection with the workspace's views.
        dataset: The dataset whose captions take precedence over the source's captions.
        ids: The sample ids.
        shows_unsafe: Whether samples that `UNSAFE_RULE` rejects get no error, for their review.

    Returns:
        The samples, with the caption in ``shown`` and the author and licence in ``credit``. Both
        are truncated, because metadata may contain texts of any length. If the dataset has
        discarded the caption, ``failed_checks`` has the reasons.
    """
    views = {name for (name,) in con.execute("SELECT view_name FROM duckdb_views()").fetchall()}
    text = "s.caption"
    checks = "NULL"
    join = ""
    parameters: dict[str, object] = {"ids": list(ids)}
    if "captions" in views:
        parameters["dataset"] = dataset
        is_discarded = "c.text IS NULL AND len(c.checks) > 0"
        text = f"if({is_discarded}, NULL, coalesce(c.text, s.caption))"
        checks = f"if({is_discarded}, array_to_string(c.checks, ', '), NULL)"
        join = "LEFT JOIN captions AS c ON c.sample_id = s.sample_id AND c.dataset = $dataset"

    error = "s.error"
    if "scores_blocklist" in views:  # No page may read a blocklisted image.
        error = "coalesce(s.error, if(b.error.stage = 'blocklist', b.error, NULL))"
        join += " LEFT JOIN scores_blocklist AS b ON b.sample_id = s.sample_id"
    if "decisions" in views:  # No page may show forgotten content that has a new name.
        for reason in (FORGOTTEN, UNCERTAIN_COPY):
            # The copies of dropped images fail a rule, and may be shown.
            is_hidden = f"reason = '{reason}' AND len(failed_rules) = 0"
            rejected = f"SELECT sample_id FROM decisions WHERE {is_hidden}"
            error = f"if(s.sample_id IN ({rejected}), ${reason}, {error})"
        parameters[FORGOTTEN] = forgotten.ERROR
        parameters[UNCERTAIN_COPY] = forgotten.hold_error("a takedown")
    if "decisions" in views and not shows_unsafe:
        # The reason only names the first failed rule. A person may also have kept the sample.
        unsafe = (
            "SELECT sample_id FROM decisions WHERE dataset = $dataset AND status = 'rejected' "
            f"AND list_contains(failed_rules, '{UNSAFE_RULE}')"
        )
        error = f"coalesce({error}, if(s.sample_id IN ({unsafe}), $unsafe, NULL))"
        parameters |= {"dataset": dataset, "unsafe": UNSAFE_ERROR}

    def first_of(keys: Sequence[str]) -> str:
        """Return SQL for the first of these metadata fields that exists, cut to 500 characters."""
        values = ", ".join(f"try_cast(s.metadata AS JSON) ->> '$.{key}'" for key in keys)
        return f"nullif(substr(coalesce({values}), 1, 500), '')"

    left_out = ("caption", SOURCE_TEXTS, "metadata", "error")
    names = [name for name in SAMPLES.names if name not in left_out]
    columns = ", ".join(f's."{name}"' for name in names)
    # `read_media` needs the metadata of some images to turn them upright.
    metadata = "CASE WHEN contains(s.metadata, 'Image Orientation') THEN s.metadata END AS metadata"
    sql = (
        f"SELECT {columns}, {error} AS error, {metadata}, substr({text}, 1, 1000) AS shown, "
        f"{checks}::VARCHAR AS failed_checks, "
        f"concat_ws(', ', {first_of(CREDIT_KEYS)}, {first_of(LICENCE_KEYS)}) AS credit "
        f"FROM samples AS s {join} WHERE s.sample_id IN (SELECT unnest($ids::VARCHAR[]))"
    )
    return con.sql(sql, params=parameters).to_arrow_table()
