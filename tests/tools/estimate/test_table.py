"""The printed estimate."""

import numpy as np
import pytest

from nextscale.tools.estimate.estimate import (
    COUNT,
    SIZE,
    TIME,
    ZERO,
    Floats,
    PhaseEstimate,
    Units,
    estimate_lines,
    format_range,
)


def spread(value: float, low: float, high: float) -> Floats:
    """Replicates whose printed range is ``low`` to ``high``."""
    # The printed range covers the middle 95% of the replicates.
    margin = (high - low) * 0.025 / 0.95
    return np.array([value, *np.linspace(low - margin, high + margin, len(ZERO) - 1)])


@pytest.mark.parametrize(
    ("total", "units", "text"),
    [
        (spread(40, 30, 55) * 3600, TIME, "40 h (30 to 55)"),
        (spread(90, 30, 110), TIME, "1.5 min (0.5 to 1.8)"),
        (spread(2.5e9, 2.4e9, 2.6e9), SIZE, "2.5 GB (2.4 to 2.6)"),
        (spread(0, 0, 5850), COUNT, "0 (0 to 5,850)"),
        (ZERO + 252, COUNT, "252"),
        (ZERO + 1e6, COUNT, "1 M"),
        (ZERO, COUNT, "0"),
    ],
)
def test_ranges_have_one_unit(total: Floats, units: Units, text: str) -> None:
    """`spread` takes (estimate, low, high), and `ZERO + x` is a value without uncertainty."""
    assert format_range(total, units) == text


def test_the_table_has_a_row_per_phase_a_total_and_a_price(
    capsys: pytest.CaptureFixture[str],
) -> None:
    # The positional fields are the table, rows, kept rows, failed rows and bytes. `ZERO + x` is an
    # exact value, and `spread` takes (estimate, low, high).
    phases = [
        PhaseEstimate("scores", ZERO + 252, ZERO + 250, ZERO + 2, ZERO + 1e6, cpu_s=ZERO + 7200),
        PhaseEstimate(
            "captions",
            ZERO + 250,
            ZERO + 250,
            ZERO,
            ZERO + 2e6,
            answer_tokens=spread(4e6, 3e6, 5e6),
            gpu_s=spread(7200, 3600, 10800),
        ),
    ]
    prices = {"cpu_s": 0.5 / 3600, "gpu_s": 2 / 3600, "answer_tokens": 1e-6}
    print(*estimate_lines(phases, ["from a sample"], prices), sep="\n")
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert lines == [
        "phase rows kept failed CPU time GPU time storage VLM tokens written",
        "scores 252 250 2 2 h 0 s 1 MB 0",
        "captions 250 250 0 0 s 2 h (1 to 3) 2 MB 4 M (3 to 5)",
        "total 2 h 2 h (1 to 3) 3 MB 4 M (3 to 5)",
        # Two CPU hours cost 1, two GPU hours cost 4, and four million tokens cost 4.
        "price: 9 (6 to 12)",
        "note: from a sample",
    ]
