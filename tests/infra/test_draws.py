"""Draws are even, equal in Python and SQL, and independent between all purposes."""

import re
from itertools import combinations, product
from pathlib import Path

import duckdb
import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.draws import Purpose, derive_seed, uniform, uniform_sql
from nextscale.infra.schema import sample_id

IDS = [sample_id("s", str(number)) for number in range(2000)]
ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("seed", [0, 7, -(2**63)])
def test_python_and_sql_give_the_same_numbers(seed: int) -> None:
    ids = [*IDS[:20], "", "it's {id}", "straße/雪"]
    with duckdb.connect() as con:
        con.register("ids", pa.table({"id": ids}))
        for purpose in Purpose:
            rows = con.sql(f"SELECT {uniform_sql(purpose, 'id', seed)} FROM ids").fetchall()
            assert [value for (value,) in rows] == [uniform(purpose, id_, seed) for id_ in ids]


@pytest.mark.promise
def test_all_purposes_and_seeds_are_even_and_independent_in_pairs() -> None:
    cases = [case for case in product(Purpose, (0, 1)) if case != (Purpose.VALIDATION_SPLIT, 1)]
    draws = {case: np.array([uniform(case[0], id_, case[1]) for id_ in IDS]) for case in cases}
    for case, values in draws.items():
        tenths, _ = np.histogram(values, bins=10, range=(0, 1))
        assert tenths.sum() == len(IDS)
        assert np.abs(tenths - 200).max() < 60, case  # This is 4.5 standard deviations.
    for first, second in combinations(cases, 2):
        correlation = np.corrcoef(draws[first], draws[second])[0, 1]
        assert abs(correlation) < 4.5 / len(IDS) ** 0.5, (first, second)


def test_the_draws_of_stored_results_never_change() -> None:
    """Commit 06f63b3d has computed these values."""
    assert uniform(Purpose.TOKENIZER_FILE_VALIDATION, "00") == 0.7771048379122639
    assert uniform(Purpose.VALIDATION_SPLIT, "00") == 0.08408694976726652
    assert uniform(Purpose.CAPTION_STYLE, "00", 3, option="short") == 0.10230918765312294
    assert uniform(Purpose.CAPTION_CHOICE, "00") == 0.5584637770332075
    assert uniform(Purpose.QUESTION, "00", 3) == 0.4723718388226244
    assert uniform(Purpose.RESAMPLING, "00") == 0.19761173815265234  # This one is from 0.3.0.


def test_derived_seeds_differ_and_fit_into_32_signed_bits() -> None:
    seeds = {derive_seed(Purpose.REQUEST, id_) for id_ in IDS}
    assert len(seeds) == len(IDS)
    assert 0 <= min(seeds) < max(seeds) < 2**31


def test_no_stage_or_report_seeds_a_generator_without_a_purpose() -> None:
    generator = re.compile(r"(?:\bRandom|default_rng|RandomState)\((?!derive_seed)")
    folders = ("pipelines", "tools", "operators")
    files = [path for folder in folders for path in (ROOT / folder).rglob("*.py")]
    offenders = {path.name for path in files if generator.search(path.read_text())}
    # These choose pixels and the lengths of synthetic documents, but no samples.
    assert offenders == {"camera_motion.py", "calibrate.py"}
