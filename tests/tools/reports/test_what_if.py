"""Changes of rules, and counts that equal those of new decisions."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pyarrow as pa
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan
from nextscale.pipelines.decisions.balance import Balance
from nextscale.pipelines.decisions.decide import Decision, decide
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.decisions.snapshot import decided
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.summary.funnel import STALE, funnel, topics
from nextscale.tools.reports.what_if import (
    change_rules,
    count_outcome,
    what_if_lines,
)

COLUMNS = pa.schema(
    [("width", pa.int32()), ("clarity", pa.float32()), ("aspect", pa.float64()), ("b", pa.string())]
)
CONFIG = Decide(
    rules=(
        Rule(name="it's small", keep="width >= 200"),
        Rule(name="clarity", keep="clarity > 0.5"),
        Rule(name="best", top=0.5, by="clarity"),
    ),
    balance=Balance(by="b", cap=2),
)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        (["it's small: width > 300"], {"it's small": "width > 300"}),
        (["clarity > 0.7 AND aspect > 1"], {"clarity": "clarity > 0.7 AND aspect > 1"}),
        (["best: top 0.3 by width"], {"best": "top 0.3 by width"}),
        (["best: clarity > 0.9"], {"best": "clarity > 0.9"}),
        (["late: width > 1"], {"late": "width > 1"}),
        (["clarity:", "clarity > 0.1"], {"clarity": None, "what_if_2": "clarity > 0.1"}),
        (
            ["width > 1", "TOP 0.3 by  width"],
            {"what_if_1": "width > 1", "what_if_2": "top 0.3 by width"},
        ),
        (["width::BIGINT > 1"], {"what_if_1": "width::BIGINT > 1"}),
        (["b = 'x: y'"], {"what_if_1": "b = 'x: y'"}),
    ],
)
def test_a_change_replaces_adds_or_removes_a_rule(
    changes: list[str], expected: dict[str, str | None]
) -> None:
    """`expected` has the new text of each changed rule, or None if the rule is removed."""
    config = change_rules(CONFIG, changes)
    # The changed rules must be valid for a table with these columns.
    config.check(COLUMNS)
    expected_rules = {rule.name: rule.text for rule in CONFIG.rules} | expected
    assert {rule.name: rule.text for rule in config.rules} == {
        name: text for name, text in expected_rules.items() if text is not None
    }
    assert config.balance == CONFIG.balance


def test_an_empty_balance_change_turns_balancing_off() -> None:
    assert change_rules(CONFIG, ["balance:"]) == replace(CONFIG, balance=None)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("nope:", "unknown rule `nope`: choose one of it's small, clarity, best"),
        ("best: widht > 5", "rule `best`: unknown column"),
        ("top 3 by clarity", "top is 3.0, use a fraction up to 1"),
        ("top x by clarity", "could not convert"),
        ("balance: width > 1", "balance"),
    ],
)
def test_an_invalid_change_is_reported_in_one_line(change: str, message: str) -> None:
    # The pattern matches only a message without a line break.
    with pytest.raises(ConfigError, match=r"^[^\n]*$") as error:
        change_rules(CONFIG, [change]).check(COLUMNS)
    assert message in str(error.value)


CAP = Balance(by="format", cap=4)
RATES = Balance(by="format", keep_rates={"PNG": 0.5}, temperature=2.0)
TARGET = Balance(by="format", target={"JPEG": 0.8, "PNG": 0.1}, max_repeats=3)


@pytest.mark.parametrize(
    ("balance", "changes"),
    [
        (CAP, ["missing: nullif(width, 64) > 1", "best:"]),
        (CAP, ["balance:"]),
        (CAP, ["blurred: false"]),
        (RATES, ["small:", "top 0.4 by width"]),
        (TARGET, ["format = 'PNG' OR clarity > 0.7"]),
    ],
)
def test_predicted_counts_equal_the_counts_of_a_real_run(
    curated: Recipe, balance: Balance, changes: list[str]
) -> None:
    storage = curated.storage
    dataset = curated.dataset
    snapshot = decided(storage, dataset, curated.sources)

    # Predicting the outcome must not create or delete any file of the workspace.
    files = sorted(Path(curated.workspace).rglob("*"))
    config = change_rules(replace(snapshot.config, balance=balance), changes)
    with databases.borrow(storage) as con:
        outcome = count_outcome(con, snapshot, config)
    assert sorted(Path(curated.workspace).rglob("*")) == files

    # Apply the changed rules for real, and compare the results with the prediction.
    record = decide(storage, snapshot.with_config(config))
    steps = funnel(storage, dataset)
    # The prediction ends at the step "selected", so later steps are cut off.
    steps = steps[: [name for name, _ in steps].index("selected") + 1]
    assert [step for step in outcome.steps(config.rules) if step[0] != "with repeats"] == steps
    with databases.borrow(storage) as con:
        if config.balance is not None:
            counts = topics(con, decided(storage, dataset, curated.sources))
            assert {t.topic: t.passed for t in counts} == outcome.passed
            assert {t.topic: t.selected for t in counts if t.selected} == outcome.selected
        table_scan = scan(storage, record)
        [(repeats,)] = con.execute(f"SELECT sum(repeats) FROM {table_scan}").fetchall()
    assert repeats == outcome.repeats.total()


def test_the_report_lists_changed_rules_and_their_effect_in_order(curated: Recipe) -> None:
    # The changes replace the rule `blurred`, add the rule `late`, and remove the rule `small`.
    raw_lines = list(
        what_if_lines(curated, ["blurred: clarity > 0.8", "late: width > 1", "small:"])
    )
    lines = [" ".join(line.split()) for line in raw_lines]
    header_index = lines.index("step now what if difference of seen")
    # The columns are the rule's name, its current text (none), and its new text.
    assert "late - width > 1" in lines
    # The rule `best` is unchanged, so the list of changes above the header omits it.
    assert not any(line.startswith("best") for line in lines[:header_index])
    # The rule `small` rejects one sample now, and none once it is removed.
    assert "rejected small 1 0 -1 0.0%" in lines
    assert any(line.startswith("JPEG ") for line in lines)

    # The steps follow the order of the rules. Two spaces end the first column of a line.
    names = [line.partition("  ")[0] for line in raw_lines]
    order = ["rejected small", "rejected blurred", "rejected best", "rejected late", "remaining"]
    assert [name for name in names if name in order] == order


def test_repeats_are_shown_if_balancing_repeats_samples(curated: Recipe) -> None:
    balance = Balance(by="format", target={"WEBP": 0.5, "JPEG": 0.5}, max_repeats=4)
    snapshot = decided(curated.storage, curated.dataset, curated.sources)
    config = replace(curated.decide, balance=balance)
    decide(curated.storage, Decision(curated.dataset, snapshot.parts, config))
    assert "\nwith repeats " in "\n".join(what_if_lines(curated, ["clarity > 0.2"]))


def test_the_report_warns_about_outdated_decisions(
    curated: Recipe, outdate_scores: Callable[[Recipe], None]
) -> None:
    outdate_scores(curated)
    assert STALE in what_if_lines(curated, ["clarity > 0.2"])


def test_the_report_has_no_table_of_topics_without_balancing(
    curated: Recipe, curate_here: Callable[[Recipe], None]
) -> None:
    recipe = replace(curated, decide=Decide())
    curate_here(recipe)
    text = "\n".join(what_if_lines(recipe, ["width > 100"]))
    # "passed now" is a column heading in the table of topics.
    assert "passed now" not in text
    # A new rule without a name is called what_if_1.
    assert "rejected what_if_1" in text
