"""``nextscale packs simulate``: its results, its page and its errors."""

import dataclasses
import re
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.segments import Vocabulary
from nextscale.packing.strategies import Packing
from nextscale.tools.commands.cli import main
from nextscale.tools.reports.simulate.lengths import Documents, ExistingPacks
from nextscale.tools.reports.simulate.page import write_simulation
from nextscale.tools.reports.simulate.scenario import Scenario, simulate_strategies
from nextscale.tools.reports.simulate.simulate import format_result
from tests.packing.manifests import text_lengths

SCRIPT = "<script>alert(1)</script>"
VOCABULARY = Vocabulary(num_codes=64)
SMALL = Scenario(ranks=(4, 2, 500), tokens_per_pack=8_000, token_cap_ratios=(1.0, 1.25))


def documents(n: int = 600, name: str = "lengths") -> Documents:
    rng = np.random.default_rng(0)
    tokens = np.where(rng.random(n) < 0.1, 3_700, rng.integers(20, 500, n))
    return Documents(name, text_lengths(tokens, tokens - 1, tokens * (tokens + 1) // 2))


def test_all_strategies_are_simulated_on_all_numbers_of_ranks() -> None:
    # `SMALL` has 2, 4 and 500 ranks, and the token cap ratios 1.0 and 1.25.
    result = simulate_strategies(documents(), SMALL)
    names = [outcome.name for outcome in result.outcomes]
    assert names == ["batch_padding", "fixed_length", "fixed_compute 1.0", "fixed_compute 1.25"]
    for outcome in result.outcomes:
        # The packs do not fill a step of 500 ranks.
        assert outcome.runs[500] is None
        for ranks in (2, 4):
            run = outcome.runs[ranks]
            assert run is not None
            assert run.num_ranks == ranks
            assert 0 < run.efficiency <= 1 + 1e-9

    # Throughputs are relative to `fixed_length`.
    padded, fixed, _, balanced = (result.relative_throughput(o, 4) for o in result.outcomes)
    assert padded is not None
    assert balanced is not None
    assert padded < 1 == fixed < balanced


def test_all_strategies_pack_the_same_documents() -> None:
    """A third of these documents costs too much for packs without slack."""
    tokens = np.tile([400, 500, 7_900], 200)
    pairs = np.where(tokens == 7_900, tokens**2, tokens)
    mixed_documents = Documents("mixed", text_lengths(tokens, tokens - 1, pairs))
    scenario = dataclasses.replace(SMALL, token_cap_ratios=(1.0, 1.1, 2.0))
    result = simulate_strategies(mixed_documents, scenario)
    rejected = [sum(outcome.packs.left_out.values()) for outcome in result.outcomes]
    # Only `fixed_compute 1.0` rejects the long documents, but all strategies then leave them out.
    # The remaining tokens are 200 * (400 + 500).
    assert rejected == [0, 0, 200, 0, 0]
    assert {int(outcome.packs.num_tokens.sum()) for outcome in result.outcomes} == {200 * 900}
    assert "excluded: 200 documents" in "\n".join(format_result(result))

    # If every strategy has enough slack, no document is excluded.
    scenario = dataclasses.replace(SMALL, token_cap_ratios=(2.0,))
    result = simulate_strategies(mixed_documents, scenario)
    assert result.num_excluded == 0

    # Existing packs still contain the excluded documents, so they cannot be compared.
    # Each pack has 3 documents. The lower bound of 9 packs and the 64 codes are arbitrary.
    existing = ExistingPacks("packs/a", np.arange(600) // 3, Packing(), 9, {}, VOCABULARY)
    result = simulate_strategies(dataclasses.replace(mixed_documents, existing=existing), SMALL)
    assert result.relative_throughput(result.outcomes[0], 2) is None


def test_waiting_in_every_micro_step_is_never_faster() -> None:
    """With ZeRO stage 3, the ranks wait for each other in every micro-step."""
    zero_2, zero_3 = (
        simulate_strategies(
            documents(), dataclasses.replace(SMALL, ranks=(4,), micro_steps=2, zero=zero)
        )
        for zero in (2, 3)
    )
    for outcome_2, outcome_3 in zip(zero_2.outcomes, zero_3.outcomes, strict=True):
        run_2 = outcome_2.runs[4]
        run_3 = outcome_3.runs[4]
        assert run_2 is not None
        assert run_3 is not None
        # The factor allows for floating-point rounding.
        assert run_3.throughput <= run_2.throughput * (1 + 1e-9)


def test_existing_packs_are_simulated_as_packed() -> None:
    # The 60 documents are spread over 15 packs.
    pack = np.arange(60) % 15
    # The number -1 marks a rejected document.
    pack[0] = -1
    packing = Packing("fixed_length", 20_000)
    # The lower bound of 9 packs and the 64 codes are arbitrary.
    existing = ExistingPacks("packs/a-256", pack, packing, 9, {"over_token_cap": 1}, VOCABULARY)
    result = simulate_strategies(
        dataclasses.replace(documents(60), existing=existing), Scenario(ranks=(4,))
    )
    first = result.outcomes[0]
    assert first.name == "packs/a-256 as packed"
    assert first.packs.num_packs == 15
    assert first.packs.num_documents.sum() == 59
    assert result.tokens_per_pack == 20_000
    assert "1 over_token_cap" in "\n".join(format_result(result))


def test_the_page_is_valid_and_reproducible(tmp_path: Path) -> None:
    result = simulate_strategies(documents(name=SCRIPT), dataclasses.replace(SMALL, tflops=120.0))
    page = Path(write_simulation(result, str(tmp_path / "page.html"))).read_text()
    assert SCRIPT not in page
    # The page has a timeline for each of the 4 strategies, and tables for 2 and 4 ranks.
    assert page.count("<h3>") == 4 + 2
    # Every element fits into a chart, whose width is 960 (`charts.WIDTH`).
    for width in re.findall(r'width="([-0-9.e]+)"', page):
        assert 0 <= float(width) <= 960
    # The page shows the throughput of the last strategy on 2 ranks.
    fastest = result.outcomes[-1].runs[2]
    assert fastest is not None
    assert f"{result.tokens_per_s(fastest):,.0f}" in page

    # A second page of the same result is identical.
    write_simulation(result, str(tmp_path / "again.html"))
    assert (tmp_path / "again.html").read_text() == page


def test_a_timeline_shows_at_most_12_ranks(tmp_path: Path) -> None:
    scenario = dataclasses.replace(SMALL, ranks=(20,), micro_steps=2, zero=3)
    result = simulate_strategies(documents(), scenario)
    page = Path(write_simulation(result, str(tmp_path / "page.html"))).read_text()
    assert "with 20 ranks, of which 12 are shown" in page
    assert "end of a micro-step" in page


def test_the_command_prints_tables_and_writes_the_page(tmp_path: Path, capsys: object) -> None:
    path = tmp_path / "lengths.parquet"
    pq.write_table(pa.table({"num_tokens": documents().lengths.num_tokens}), path)
    options = ["--ranks", "2", "--token-cap-ratio", "1.1", "--tokens-per-pack", "8000"]
    assert main(["packs", "simulate", str(path), *options, "--tflops", "100"]) in (0, None)
    output = capsys.readouterr().out  # type: ignore[attr-defined]
    assert "fixed_compute 1.1" in output
    assert "documents are simulated as causal text" in output
    assert output.splitlines()[-1] == str(tmp_path / "lengths-simulation.html")
    assert (tmp_path / "lengths-simulation.html").exists()


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"ranks": (0,)}, "ranks are"),
        ({"micro_steps": 0}, "micro-steps 0"),
        ({"tflops": -1.0}, "tflops is -1"),
        ({"token_cap_ratios": (0.5,)}, "token_slack is 0.5"),
        ({"tokens_per_pack": 2**31}, "must not exceed"),
        ({"tokens_per_pack": 5}, "no document fits into a pack"),
        ({"ranks": (500,)}, "packs do not fill a step of 500 ranks"),
    ],
)
def test_invalid_settings_are_reported(change: dict[str, object], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        simulate_strategies(documents(), dataclasses.replace(SMALL, **change))  # type: ignore[arg-type]
