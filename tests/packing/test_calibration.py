"""Cost coefficients are fitted to measured times, and damaged calibration files are refused."""

import json
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.segments import Counts, Vocabulary
from nextscale.packing.calibration import (
    Calibration,
    FittedCoefficients,
    fit_coefficients,
    read_calibration,
    write_calibration,
)
from nextscale.packing.cost import Coefficients, ModelShape, cost, flop_coefficients, qwen2_5
from nextscale.packing.strategies import Packing
from tests.packing.manifests import default_budget, make_plan, manifest

SHAPE = ModelShape(8, 1, 1, 1, 8, 8, Vocabulary(16, text_size=30, bitwise=True), code_dim=4)
# A token takes 3 x 896 FLOPs. A cell adds 6 x 4 x 8 + 6 x 8 x 8 + 4 x 32 x 8 for its embedding.
TOKENS_PER_CELL = 1_600 / 2_688
# The head has 4 outputs for the bits of a code, and 32 for text ids, <boi> and <eoi>.
TEXT_TARGETS_PER_CODE = 4 / 32


def seconds(per_token, per_pair, per_loss, per_pack):
    """Return coefficients whose cells and code targets take time in proportion to their FLOPs."""
    return Coefficients(
        per_token,
        per_pair,
        per_loss,
        per_pack,
        "s",
        per_cell=TOKENS_PER_CELL * per_token,
        per_code_target=TEXT_TARGETS_PER_CODE * per_loss,
    )


OF = seconds(3e-5, 2e-8, 1e-5, 0.04)


def counts(number=40, seed=0):
    """Return the `Counts` [5, number] of packs that differ in all five."""
    draw = np.random.default_rng(seed)
    tokens = np.exp(draw.uniform(4, 9, number)).astype(np.int64)
    targets = (tokens * draw.uniform(0, 1, number)).astype(np.int64)
    pairs = (tokens * tokens * draw.uniform(0.1, 0.9, number)).astype(np.int64)
    cells = (tokens * draw.uniform(0, 1, number)).astype(np.int64)
    code_targets = (np.minimum(targets, cells) * draw.uniform(0, 1, number)).astype(np.int64)
    return np.stack([tokens, targets, pairs, cells, code_targets])


def numbers(of):
    return [of.per_token, of.per_pair, of.per_loss, of.per_pack]


def all_numbers(coefficients):
    return [*numbers(coefficients), coefficients.per_cell, coefficients.per_code_target]


@settings(max_examples=50, deadline=None)
@given(st.lists(st.floats(0, 1), min_size=4, max_size=4), st.integers(0, 9))
def test_exact_times_recover_the_coefficients_including_zeros(factors, seed):
    # Each coefficient of the example `OF` is scaled by a factor, or set to zero.
    values = [f * n if f > 0.01 else 0.0 for f, n in zip(factors, numbers(OF), strict=True)]
    coefficients = seconds(*values)
    packs = counts(seed=seed)
    time_s = cost(packs, coefficients) + coefficients.per_pack

    # A fit in which neither tokens nor pairs cost time is refused by design.
    if not coefficients.per_token + coefficients.per_pair > 0:
        return
    fitted = fit_coefficients(packs, time_s, SHAPE)
    expected = all_numbers(coefficients)
    assert all_numbers(fitted.coefficients) == pytest.approx(expected, rel=1e-6, abs=1e-15)
    assert fitted.residual < 1e-9


@settings(max_examples=30, deadline=None)
@given(st.integers(0, 10**6))
def test_the_fit_is_the_best_non_negative_one(seed):
    """Only the optimum meets the Karush-Kuhn-Tucker conditions."""
    rng = np.random.default_rng(seed)
    packs = counts(20, seed)
    time_s = np.exp(rng.normal(-3, 1.5, 20))  # The times are unrelated to the counts.
    try:
        fitted = fit_coefficients(packs, time_s, SHAPE)
    except ValueError:  # The best fit uses neither tokens nor pairs.
        return

    # The fit minimises |columns @ solution - 1|, with each column scaled to unit length.
    tokens, targets, pairs, cells, code_targets = packs
    layers = tokens + TOKENS_PER_CELL * cells
    heads = targets - code_targets + TEXT_TARGETS_PER_CODE * code_targets
    columns = np.stack([layers, pairs, heads, np.ones(20)], axis=1) / time_s[:, None]
    norms = np.linalg.norm(columns, axis=0)
    columns /= norms
    solution = numbers(fitted.coefficients) * norms
    gradient = columns.T @ (columns @ solution - 1)

    # No gradient is negative, and it is zero wherever a coefficient is positive.
    assert (solution >= 0).all()
    assert (gradient > -1e-8).all()
    assert np.abs(gradient[solution > 0]).max() < 1e-8


def test_noisy_times_are_fitted_accurately_for_short_packs_too():
    # The times of 200 packs follow the true coefficients `OF`, with 5% Gaussian noise.
    packs = counts(200)
    exact = cost(packs, OF) + OF.per_pack
    noise = np.random.default_rng(1).normal(1, 0.05, 200)
    fitted = fit_coefficients(packs, exact * noise, SHAPE)
    assert all_numbers(fitted.coefficients) == pytest.approx(all_numbers(OF), rel=0.25)

    # Even for the fastest tenth of the packs, the mean error is below the noise.
    predicted = cost(packs, fitted.coefficients) + fitted.coefficients.per_pack
    is_short = exact < np.quantile(exact, 0.1)
    assert np.abs(predicted / exact - 1)[is_short].mean() < 0.05

    # The residual is the median relative error, which is 0.67 x 5% = 3.4% for this noise.
    assert 0.02 < fitted.residual < 0.05


def test_measurements_that_cannot_determine_the_coefficients_are_refused():
    def fit_texts(tokens, targets, pairs):
        zeros = np.zeros_like(tokens)
        fit_coefficients((tokens, targets, pairs, zeros, zeros), tokens * 1e-4, SHAPE)

    tokens = np.arange(100, 2000, 100)
    with pytest.raises(ValueError, match="nearly proportional"):
        fit_texts(tokens, tokens - 1, tokens * 50)
    with pytest.raises(ValueError, match="some with targets"):
        fit_texts(tokens, tokens * 0, tokens**2)
    with pytest.raises(ValueError, match="at least 4"):
        fit_texts(tokens[:3], tokens[:3], tokens[:3] ** 2)
    with pytest.raises(ValueError, match="positive"):
        fit_coefficients(counts(), np.zeros(40), SHAPE)


def test_packs_planned_with_the_calibration_balance_the_calibrated_time():
    """If attention is slower than its FLOPs suggest, only calibrated costs balance the time."""
    # These are the true seconds per token, per pair, per target and per pack.
    machine = seconds(1e-5, 4e-8, 1e-6, 0.02)
    packs = counts(60)
    measured = fit_coefficients(packs, cost(packs, machine) + machine.per_pack, SHAPE).coefficients
    documents = counts(4_000, seed=2)
    documents = documents[:, documents[0] < 5_000]
    tokens = documents[0]

    # Plan packs with these coefficients, and divide the slowest pack's true time by the mean.
    def imbalance(coefficients):
        packing = Packing(token_slack=2.0)
        costs = cost(documents, coefficients)
        rows = manifest(cost=costs, **Counts(*documents)._asdict())
        plan = make_plan(rows, packing, default_budget(tokens, costs, packing))
        plan = plan.filter(plan["pack"].is_valid())
        counts = (plan[name].to_numpy() for name in Counts._fields)
        per_pack = np.bincount(plan["pack"].to_numpy(), cost(counts, machine))
        return per_pack.max() / per_pack.mean()

    theory = flop_coefficients(qwen2_5("7b"))
    assert imbalance(measured) < 1.05
    assert imbalance(theory) > 1.2


CALIBRATION = Calibration(
    FittedCoefficients(OF, 24, 0.02, 9.5), SHAPE, "cpu", "float32", 1, 2, 1, False
)


def test_a_file_reads_back_and_has_the_same_bytes_each_time(tmp_path):
    paths = [tmp_path / "deep" / name for name in ("a.json", "b.json")]
    for path in paths:
        write_calibration(str(path), CALIBRATION)

        # Reading returns only the coefficients of `CALIBRATION`, which are `OF`.
        assert read_calibration(str(path)) == OF
    assert paths[0].read_bytes() == paths[1].read_bytes()


@pytest.mark.parametrize(
    "damage",
    [
        b"",
        b"\xff\xfe",
        b"[1, 2]",
        b"null",
        b'{"per_token": 1.0}',
        b"{" * 2_000,
        lambda tree: tree | {"format": "another"},
        lambda tree: tree | {"extra": 1},
        lambda tree: {key: tree[key] for key in tree if key != "device"},
        lambda tree: tree | {"fitted": tree["fitted"] | {"residual": "low"}},
        lambda tree: with_coefficient(tree, "per_pair", -1.0),
        lambda tree: with_coefficient(tree, "per_pair", float("nan")),
        lambda tree: with_coefficient(tree, "per_loss", float("inf")),
        lambda tree: with_coefficient(tree, "per_cell", -1.0),
        lambda tree: with_coefficient(tree, "per_code_target", float("nan")),
        lambda tree: with_coefficient(tree, "unit", "FLOP"),
        lambda tree: tree | {"model": tree["model"] | {"hidden": 0}},
    ],
)
def test_a_foreign_or_damaged_file_is_refused_with_its_name(tmp_path, damage):
    """`damage` is either the content of the file, or a function that edits its valid JSON."""
    path = tmp_path / "calibration.json"
    write_calibration(str(path), CALIBRATION)
    if callable(damage):
        damage = json.dumps(damage(json.loads(path.read_bytes()))).encode()
    path.write_bytes(damage)
    with pytest.raises(ConfigError, match=r"calibration\.json") as error:
        read_calibration(str(path))
    assert "\n" not in str(error.value)


def with_coefficient(tree, name, value):
    fitted = tree["fitted"]
    return tree | {"fitted": fitted | {"coefficients": fitted["coefficients"] | {name: value}}}


def test_the_error_for_a_missing_file_names_the_calibrate_command(tmp_path):
    with pytest.raises(ConfigError, match="nextscale packs calibrate"):
        read_calibration(str(tmp_path / "none.json"))


def test_coefficients_without_tokens_and_pairs_are_refused():
    # The two zeros are the costs per token and per pair.
    with pytest.raises(ValueError, match="neither"):
        replace(CALIBRATION.fitted, coefficients=Coefficients(0.0, 0.0, 1.0, 1.0, "s"))
