"""Audit the mix of packs from their shards alone, with `webdataset` and the pack format's page.

Nothing here imports nextscale. Each caption states its image's style, source and topic.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from json import loads
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow.parquet as pq
import webdataset
from scipy.stats import binomtest, chi2_contingency, norm

NUM_RANKS = 8
MIN_P = 1e-5  # An audit makes about 400 tests, so chance fails one audit in 250.
_CAPTION = re.compile(
    r"Style (?P<style>\w+), source (?P<source>\w+), topic (?P<topic>\w+), "
    r"and the number (?P<number>\d+)"
)


@dataclass(frozen=True)
class Asked:
    """The fractions that the packs should have."""

    shares: Mapping[str, Mapping[object, float]]  # The share of each value, by column.
    changed_codes: (
        float  # The fraction of a target image's input codes that differ from the target.
    )
    validation: float = 0.0
    components: Mapping[str, float] | None = None  # The shares of tokens, by modality.


def read_documents(table: Path, decode: Callable[[list[int]], str]) -> pd.DataFrame:
    """Return a row for each document of a table of packs. ``decode`` converts ids to text."""
    rows = []
    for part in loads((table / "_table.json").read_text())["parts"]:
        index = table / part["file"]
        names = sorted(set(pq.read_table(index)["shard"].to_pylist()))
        urls = [str(index.parent / name) for name in names]
        for pack in webdataset.WebDataset(urls, shardshuffle=False).decode():
            rows += _describe_pack(pack, decode)
    documents = pd.DataFrame(rows)
    documents["rank"] = documents["pack"] % NUM_RANKS
    documents["tenth"] = 10 * documents["pack"] // (documents["pack"].max() + 1)
    return documents


def _describe_pack(pack: dict, decode: Callable[[list[int]], str]) -> Iterator[dict]:
    ids = pack["text.npy"].tolist()
    is_changed = pack["input.npy"] != pack["target.npy"]
    for document in pack["layout.json"]["documents"]:
        row = dict.fromkeys(("tokens", "codes", "changed", "changed_inputs"), 0)
        texts = [decode(dropped["ids"]) for dropped in document["dropped"]]
        for segment in document["segments"]:
            length = segment["length"]
            if segment["kind"] == "text":
                texts.append(decode(ids[:length]))
                ids = ids[length:]
                row["tokens"] += length
                continue
            num_changed = is_changed[:length].sum()
            is_changed = is_changed[length:]
            if segment["role"] == "target":
                row["tokens"] += length + 1
                row["codes"] += length
                row["changed"] += num_changed
            else:
                row["tokens"] += length + 2
                row["changed_inputs"] += num_changed

        task = document["task"]
        caption = _CAPTION.search(" ".join(texts))
        yield (
            row
            | (caption.groupdict() if caption else {})
            | {
                "pack": int(pack["__key__"]),
                "doc_id": document["doc_id"],
                "task": task,
                "modality": {"interleaved": "clips", "text": "texts"}.get(task, "images"),
                "is_dropped": bool(document["dropped"]) if task == "t2i" else None,
                "question": texts[0].split()[0] if task == "i2t" else None,
            }
        )


def audit(
    training: pd.DataFrame, validation: pd.DataFrame | None, asked: Asked
) -> dict[str, float]:
    """Return the p-value of each check by its name. A value below `MIN_P` is a fault."""
    assert not training["changed_inputs"].any()
    images = training[training["modality"] == "images"]
    assert images["doc_id"].is_unique
    assert images["topic"].notna().all()

    checks = {}
    for name, rows in _groups(images, ("topic", "source", "rank", "tenth")):
        for column, shares in asked.shares.items():
            values = rows[column].dropna()
            for value, share in shares.items() if not name.startswith(column) else ():
                count = int((values == value).sum())
                label = f"{name}: {column} {value} has {count} of {len(values)}, not {share:.1%}"
                checks[label] = binomtest(count, len(values), share).pvalue if len(values) else 1.0
        changed = int(rows["changed"].sum())
        codes = int(rows["codes"].sum())
        label = f"{name}: {changed} of {codes} codes differ, not {asked.changed_codes:.1%}"
        checks[label] = binomtest(changed, codes, asked.changed_codes).pvalue

    for modality, share in (asked.components or {}).items():
        excess = training["tokens"] * ((training["modality"] == modality) - share)
        for name, rows in _groups(training.assign(excess=excess), ("rank", "tenth")):
            deviation = excess.std() * np.sqrt(len(rows))
            total = rows["excess"].sum()
            label = f"{name}: {modality} have {share + total / rows['tokens'].sum():.1%}"
            checks[label] = 2 * norm.sf(abs(total) / deviation)

    images = images.assign(is_noisy=(images["changed"] / images["codes"]).round(1))
    columns = [*asked.shares, "source", "is_noisy", "rank", "tenth"]
    checks |= _test_pairs(images, columns)
    if validation is not None:
        checks |= _test_validation(images, validation[validation["modality"] == "images"], asked)
    return checks


def _groups(rows: pd.DataFrame, columns: Sequence[str]) -> Iterator[tuple[str, pd.DataFrame]]:
    yield "overall", rows
    for column in columns:
        for value, group in rows.groupby(column):
            yield f"{column} {value}", group


def _test_pairs(rows: pd.DataFrame, columns: Sequence[str]) -> dict[str, float]:
    """Test each pair of columns for independence, on the rows that have both."""
    checks = {}
    for first, second in combinations(columns, 2):
        table = pd.crosstab(rows[first], rows[second])
        # Rare values would make the test invalid, and a pack's number fixes its rank and tenth.
        table = table.loc[table.sum(axis=1) >= 30, table.sum(axis=0) >= 30]
        if min(table.shape) > 1 and (first, second) != ("rank", "tenth"):
            checks[f"{first} depends on {second}"] = chi2_contingency(table).pvalue
    return checks


def _test_validation(
    images: pd.DataFrame, held_out: pd.DataFrame, asked: Asked
) -> dict[str, float]:
    assert not set(images["doc_id"]) & set(held_out["doc_id"])
    assert not held_out["is_dropped"].any()
    both = pd.concat([images.assign(is_held_out=False), held_out.assign(is_held_out=True)])
    both = both.reset_index()
    checks = {}
    for name, rows in _groups(both, ("topic", "source", "task", "style")):
        count = int(rows["is_held_out"].sum())
        label = f"{name}: {count} of {len(rows)} are held out"
        checks[label] = binomtest(count, len(rows), asked.validation).pvalue
    return checks
