"""Decisions on random tables are compared with a plain Python implementation of the rules."""

import dataclasses
import hashlib
import itertools
import math
import random
import re
from collections import Counter
from fractions import Fraction
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.infra.draws import Purpose, uniform
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import ERROR, SAMPLES, sample_id
from nextscale.infra.sql import databases
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.decision_schemas import DECISIONS, DUPLICATES
from nextscale.infra.tables.records import Part, TableRecord, load_record
from nextscale.pipelines.decisions.balance import Balance, count_uses
from nextscale.pipelines.decisions.columns import ScoredPart
from nextscale.pipelines.decisions.decide import Decision, decide
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.engine.whole_table import WholeTable
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.sources.source import Source

CHEAP = pa.schema(
    [("sample_id", pa.string()), ("width", pa.int32()), ("clarity", pa.float32()), ERROR]
)
MODELS = pa.schema(
    [("sample_id", pa.string()), ("topic", pa.string()), ("beauty", pa.float64()), ERROR]
)
Row = dict[str, Any]


def make_rows(seed: int, count: int, source: str) -> list[Row]:
    """Rows with few distinct values (ties), nulls, failures of each group and rows it never saw."""
    draw = random.Random(f"{seed} {source}")
    rows = []
    for number in range(count):
        failed = draw.choices(["", "samples", "cheap", "models", "unseen"], [20, 1, 1, 1, 3])[0]
        row: Row = {"sample_id": sample_id(source, str(number)), "source": source, "failed": failed}
        row |= dict.fromkeys(("width", "clarity", "topic", "beauty"))
        if failed not in ("samples", "cheap"):
            row["width"] = draw.choice([100, 200, 300, 400, None])
            row["clarity"] = draw.choice([0.0, 0.25, 0.5, 0.75, 1.0, None])
            if failed not in ("models", "unseen"):
                row["topic"] = draw.choice(["cats", "cats", "cats", "dogs", "o'hare", None])
                row["beauty"] = draw.choice([1.5, 2.5, 3.5, -1.0, None])
        rows.append(row)
    return rows


def error(row: Row, group: str) -> Row | None:
    return {"stage": group, "type": "bad", "message": "m"} if row["failed"] == group else None


def store(storage: Storage, rows: list[Row], source: str, per_part: int) -> list[TableRecord]:
    """Write the samples and score tables of a source, and return their records."""
    records = []
    empty = dict.fromkeys(SAMPLES.names)
    for table, schema in (
        (f"samples/{source}", SAMPLES),
        (f"scores/{source}/cheap", CHEAP),
        (f"scores/{source}/models", MODELS),
    ):
        group = table.rpartition("/")[2] if table.startswith("scores") else "samples"
        parts = []
        for number, start in enumerate(range(0, len(rows), per_part)):
            part_rows = rows[start : start + per_part]
            if group == "models":
                part_rows = [
                    row for row in part_rows if row["failed"] not in ("samples", "cheap", "unseen")
                ]
            full = [empty | row | {"error": error(row, group)} for row in part_rows]
            if group == "models":  # a NaN is a missing score
                full = [{**row, "beauty": row["beauty"] or math.nan} for row in full]
            bare = pa.schema([field.remove_metadata() for field in schema])
            cut = [{name: row[name] for name in schema.names} for row in full]
            data = pa.Table.from_pylist(cut, schema=bare)
            file = f"v-1/part-{number:05d}.parquet"
            storage.write_part(f"{table}/{file}", data, schema, "sample_id")
            parts.append(Part(file, len(data)))
        spec = hashlib.md5(repr((table, rows)).encode()).hexdigest()
        records.append(TableRecord(table, spec, spec, "sample_id", tuple(parts)))
    return records


def decided(folder: Path, rows: dict[str, list[Row]], config: Decide, per_part: int) -> list[Row]:
    """Return the rows that `decide` writes, sorted by id."""
    storage = Storage(str(folder))
    sources = []
    samples = []
    groups = {}
    for name, source_rows in rows.items():
        first, *others = store(storage, source_rows, name, per_part)
        sources.append(Source(name=name, kind="folder", path="x"))
        samples.append(first)
        groups[name] = tuple(others)
    places = dataset_parts(tuple(sources), tuple(samples))
    scored = tuple(ScoredPart(place, groups[place.source.name]) for place in places)
    record = Decision("d", scored, config).materialize(storage)
    assert load_record(storage, "decisions/d") == record
    tables = [storage.read_table(record.path(part)) for part in range(len(record.parts))]
    assert all(table.column_names == DECISIONS.names for table in tables)
    assert [part.num_rows for part in record.parts] == [len(table) for table in tables]
    decisions = pa.concat_tables(tables).to_pylist()
    assert record.num_failed == sum(row["status"] == "failed" for row in decisions)
    return sorted(decisions, key=lambda row: row["sample_id"])


VALUES = {
    "width >= 200": lambda r: None if r["width"] is None else r["width"] >= 200,
    "beauty > 0 or clarity > 0.5": lambda r: either(r["beauty"], 0, r["clarity"], 0.5),
    "topic is null or topic <> 'dogs'": lambda r: r["topic"] != "dogs",
    "clarity": lambda r: r["clarity"],
    "beauty - clarity": lambda r: (
        None if None in (r["beauty"], r["clarity"]) else r["beauty"] - r["clarity"]
    ),
}


def either(a: float | None, a_min: float, b: float | None, b_min: float) -> bool | None:
    if (a is not None and a > a_min) or (b is not None and b > b_min):
        return True
    return None if a is None or b is None else False


def expected(rows: list[Row], config: Decide) -> list[Row]:
    """Return the expected decisions, by applying the rules row by row."""
    scored_rows = [row for row in rows if row["failed"] not in ("samples", "cheap", "models")]
    failures: dict[str, list[str]] = {row["sample_id"]: [] for row in rows}
    for rule in config.rules:
        value = {row["sample_id"]: VALUES[rule.expression](row) for row in rows}
        if rule.top is not None:
            group = {row["sample_id"]: rule.within and row[rule.within] for row in rows}
            passed = [
                row["sample_id"]
                for row in scored_rows
                if not failures[row["sample_id"]] and value[row["sample_id"]] is not None
            ]
            cuts = {}
            for id_ in passed:
                ranked = sorted((-value[i], i) for i in passed if group[i] == group[id_])
                cuts[group[id_]] = ranked[math.ceil(Fraction(str(rule.top)) * len(ranked)) - 1]
            # Rows that failed an earlier rule are compared with the same cut.
            value |= {
                i: (-v, i) <= cuts.get(group[i], (-math.inf, ""))
                for i, v in value.items()
                if v is not None
            }
        for id_, passes in value.items():
            if passes is None:
                failures[id_].append(f"{rule.name}:missing")
            elif not passes:
                failures[id_].append(rule.name)
    kept = [row for row in scored_rows if not failures[row["sample_id"]]]
    repeats = dict.fromkeys((row["sample_id"] for row in kept), 1)
    if config.balance:
        repeats |= balanced(kept, config.balance)
    decisions = []
    for row in rows:
        id_ = row["sample_id"]
        failed = row not in scored_rows
        reason = failures[id_][0] if failures[id_] else None
        if failed:
            reason = f"{row['failed']}:bad"
        elif not failures[id_] and not repeats[id_]:
            reason = f"balance:{row['topic']}"
        status = "failed" if failed else "rejected" if reason else "kept"
        decisions.append(
            {
                "sample_id": id_,
                "status": status,
                "reason": reason,
                "failed_rules": [] if failed else failures[id_],
                "topic": row["topic"],
                "repeats": repeats[id_] if status == "kept" else 0,
            }
        )
    return sorted(decisions, key=lambda row: row["sample_id"])


def balanced(kept: list[Row], balance: Balance) -> dict[str, int]:
    """Return the expected repeats of each row that passed the rules and has a topic."""
    by_topic: dict[str, list[str]] = {}
    for row in kept:
        if row["topic"] is not None:
            by_topic.setdefault(row["topic"], []).append(row["sample_id"])
    drawn = {
        id_: uniform(Purpose.RESAMPLING, id_, balance.seed)
        for ids in by_topic.values()
        for id_ in ids
    }
    by_topic = {t: sorted(ids, key=lambda id_: (drawn[id_], id_)) for t, ids in by_topic.items()}
    if balance.target:
        return targeted(by_topic, balance)
    if balance.keep_rates and not (balance.temperature or balance.cap):
        rates = {i: balance.keep_rates.get(t, 1) for t, ids in by_topic.items() for i in ids}
        return {id_: int(drawn[id_] < rates[id_]) for id_ in drawn}
    # test_balance.py checks the numbers of the other methods.
    uses = count_uses(balance, {topic: len(ids) for topic, ids in by_topic.items()})
    kept_ids = [id_ for topic, ids in by_topic.items() for id_ in ids[: uses[topic]]]
    return {id_: int(id_ in kept_ids) for id_ in drawn}


def targeted(by_topic: dict[str, list[str]], balance: Balance) -> dict[str, int]:
    """Return the expected repeats for a target, by growing the total one row at a time."""
    others = sum(len(ids) for topic, ids in by_topic.items() if topic not in balance.target)
    rest = 1 - sum(Fraction(str(share)) for share in balance.target.values())
    weight = {
        topic: Fraction(str(balance.target[topic]))
        if topic in balance.target
        else rest * len(ids) / others
        for topic, ids in by_topic.items()
    }
    total_weight = sum(weight.values())
    total = 0
    while total_weight and (balance.total is None or total < balance.total):
        grown = {topic: share / total_weight * (total + 1) for topic, share in weight.items()}
        if any(grown[t] > balance.max_repeats * len(by_topic[t]) for t in by_topic):
            break
        total += 1
    exact = {
        topic: share / total_weight * total if total_weight else Fraction(0)
        for topic, share in weight.items()
    }
    topic_rows = {topic: math.floor(number) for topic, number in exact.items()}
    for topic in sorted(exact, key=lambda topic: (-(exact[topic] % 1), topic)):
        topic_rows[topic] += sum(topic_rows.values()) < total
    repeats: dict[str, int] = {}
    for topic, ids in by_topic.items():
        repeated_ids = itertools.islice(itertools.cycle(ids), topic_rows[topic])
        repeats |= dict.fromkeys(ids, 0) | Counter(repeated_ids)
    return repeats


RULES = st.lists(
    st.sampled_from(
        [
            ("width >= 200", None),
            ("beauty > 0 or clarity > 0.5", None),
            ("topic is null or topic <> 'dogs'", None),
            ("clarity", 0.5),
            ("clarity", 0.07),
            ("beauty - clarity", 0.7),
            ("beauty - clarity", 1.0),
            ("clarity", 0.4),  # This fraction applies within each topic.
        ]
    ),
    max_size=4,
)
TOPICS = st.sampled_from(["cats", "dogs", "o'hare", "x"])
SEEDS = st.integers(0, 3)
THINNED = st.builds(
    Balance,
    by=st.just("topic"),
    keep_rates=st.dictionaries(TOPICS, st.floats(0, 1)),
    temperature=st.none() | st.floats(1, 5),
    cap=st.none() | st.integers(1, 12),
    seed=SEEDS,
)
TARGETED = st.builds(
    Balance,
    target=st.dictionaries(TOPICS, st.sampled_from([0.0, 0.1, 0.25]), min_size=1),
    max_repeats=st.integers(1, 4),
    total=st.none() | st.integers(1, 50),
    seed=SEEDS,
)
BALANCES = st.none() | THINNED | TARGETED


@pytest.mark.integration
@given(RULES, BALANCES, st.integers(0, 10**6), st.integers(0, 60), st.sampled_from([7, 25, 100]))
@settings(max_examples=30, deadline=None)
def test_decisions_equal_a_plain_python_implementation(
    tmp_path_factory: pytest.TempPathFactory,
    rules: list[tuple[str, float | None]],
    balance: Balance | None,
    seed: int,
    count: int,
    per_part: int,
) -> None:
    config = Decide(
        rules=tuple(
            Rule(name=f"it's {i}", keep=text)
            if top is None
            else Rule(name=f"{i}", top=top, by=text, within="topic" if top == 0.4 else None)
            for i, (text, top) in enumerate(rules)
        ),
        balance=balance,
    )
    rows = {"a": make_rows(seed, count, "a"), "b": make_rows(seed, count // 2 + 1, "b")}
    folder = tmp_path_factory.mktemp("decide")
    reference = expected([*rows["a"], *rows["b"]], config)
    passed = [row for row in reference if (row["reason"] or "balance:").startswith("balance:")]
    if balance and {row["topic"] for row in passed} == {None}:
        with pytest.raises(ConfigError, match="is NULL for all samples"):
            decided(folder, rows, config, per_part)
    else:
        assert decided(folder, rows, config, per_part) == reference


@pytest.mark.parametrize(
    "balance",
    [
        Balance(keep_rates={"cats": 0.8}, temperature=2.0, cap=5),
        Balance(target={"cats": 0.2, "dogs": 0.5}, max_repeats=3),
    ],
)
def test_decisions_do_not_depend_on_the_size_of_parts(tmp_path: Path, balance: Balance) -> None:
    rows = {"a": make_rows(3, 60, "a"), "b": make_rows(3, 30, "b")}
    rules = (Rule(name="wide", keep="width >= 200"), Rule(name="best", top=0.8, by="clarity"))
    config = Decide(rules=rules, balance=balance)
    # The last argument is the number of rows per part.
    single_part_decisions = decided(tmp_path / "one", rows, config, 1000)
    assert single_part_decisions == decided(tmp_path / "many", rows, config, 8)
    assert {row["status"] for row in single_part_decisions} == {"kept", "rejected", "failed"}


def test_ties_at_a_quantile_are_broken_by_sample_id(tmp_path: Path) -> None:
    rows = [
        row | {"clarity": 0.5, "failed": "", "width": 300, "topic": "cats", "beauty": 1.5}
        for row in make_rows(0, 40, "a")
    ]
    config = Decide(rules=(Rule(name="best", top=0.07, by="clarity"),))
    decisions = decided(tmp_path, {"a": rows}, config, 7)
    # 7% of 40 rows is 2.8, which is rounded up. The decisions are sorted by id.
    assert [row["status"] for row in decisions] == ["kept"] * 3 + ["rejected"] * 37


@pytest.mark.parametrize("min_width", [0, 300, 10_000])
def test_exempt_rows_pass_a_quantile_rule_and_do_not_move_its_cut_off(
    tmp_path: Path, min_width: int
) -> None:
    rows = make_rows(3, 200, "a")
    best = Rule(name="best", top=0.3, by="beauty")
    others = Rule(name="exempt", keep=f"NOT coalesce(width >= {min_width}, false)")
    config = Decide(rules=(dataclasses.replace(best, unless=f"width >= {min_width}"),))
    with_unless = decided(tmp_path / "unless", {"a": rows}, config, 50)
    ranked = decided(tmp_path / "ranked", {"a": rows}, Decide(rules=(others, best)), 50)

    for row, reference in zip(with_unless, ranked, strict=True):
        assert row["reason"] == (None if reference["reason"] == "exempt" else reference["reason"])


def test_a_quantile_rule_keeps_nothing_if_no_row_reaches_it(tmp_path: Path) -> None:
    rules = (
        Rule(name="none", keep="width > 10000"),
        Rule(name="best", top=0.5, by="clarity"),
        Rule(name="more", top=0.5, by="beauty"),
    )
    rows = {"a": make_rows(0, 20, "a")}
    decisions = decided(tmp_path, rows, Decide(rules=rules, balance=Balance(cap=1)), 7)
    assert {row["status"] for row in decisions} <= {"rejected", "failed"}


def test_a_rule_that_cannot_be_evaluated_for_a_row_rejects_it_as_missing(tmp_path: Path) -> None:
    """Overflow and failed casts of single rows must not stop a run after days of scoring."""
    rows = {"a": make_rows(0, 40, "a")}
    # The products overflow a 32-bit integer, and topics such as "cats" are not numbers.
    rules = (
        Rule(name="area", keep="width * 100000000 > 0"),
        Rule(name="number", keep="topic::integer > 3"),
        Rule(name="range", keep="topic::integer BETWEEN 3 AND 9"),
        Rule(name="best", top=0.5, by="width * 100000000"),
    )
    decisions = decided(tmp_path, rows, Decide(rules=rules), per_part=7)
    failed_rules = {name for row in decisions for name in row["failed_rules"]}
    assert {"area:missing", "number:missing", "best:missing"} <= failed_rules
    assert {row["status"] for row in decisions} == {"rejected", "failed"}


def test_a_second_run_is_up_to_date_and_a_killed_run_resumes_to_the_same_files(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rows = {"a": make_rows(1, 40, "a")}
    config = Decide(rules=(Rule(name="best", top=0.5, by="clarity"),))
    decisions = decided(tmp_path, rows, config, 7)
    storage = Storage(str(tmp_path))
    files = {path: storage.read(path) for path, *_ in storage.find("decisions")}
    assert "decisions/d" in capsys.readouterr().err  # Only a table that is computed gets a line.
    assert decided(tmp_path, rows, config, 7) == decisions
    assert capsys.readouterr().err == ""

    # Simulate a run that was killed before it wrote one part and the record.
    storage.remove("decisions/d/_table.json")
    storage.remove(next(path for path in files if "-00002-" in path))
    assert decided(tmp_path, rows, config, 7) == decisions
    assert {path: storage.read(path) for path, *_ in storage.find("decisions")} == files


def test_new_topic_quotas_also_apply_to_unchanged_parts(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    rows = make_rows(1, 40, "a")
    config = Decide(balance=Balance(by="topic", cap=3))

    def decide_first_part(num_rows: int) -> list[Row]:
        tables = []
        for table in store(storage, rows[:num_rows], "a", 20):
            # With a version of its own, a part stays unchanged when its table grows.
            parts = tuple(dataclasses.replace(part, version="v") for part in table.parts)
            tables.append(dataclasses.replace(table, parts=parts))
        samples, *groups = tables
        places = dataset_parts((Source(name="a", kind="folder", path="x"),), (samples,))
        scored = tuple(ScoredPart(place, tuple(groups)) for place in places)
        record = decide(storage, Decision("d", scored, config))
        return storage.read_table(record.path(0)).to_pylist()

    # The dataset grows from one part to two, whose rows compete for the same quotas.
    earlier_decisions = decide_first_part(20)
    decisions = decide_first_part(40)
    assert decisions != earlier_decisions
    ids = {row["sample_id"] for row in rows[:20]}
    assert decisions == [row for row in expected(rows, config) if row["sample_id"] in ids]


@pytest.mark.parametrize("within", [None, "topic"])
def test_held_cut_offs_do_not_reverse_earlier_decisions(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], within: str | None
) -> None:
    rows = make_rows(1, 80, "a")
    for row in rows[40:]:
        row["clarity"] = row["clarity"] and 2.0
    config = Decide(
        rules=(Rule(name="best", top=0.3, by="clarity", within=within),), hold_cuts=True
    )
    # Decide on the first 40 rows, and then on all 80. Each part has 20 rows.
    earlier_decisions = {
        row["sample_id"]: row for row in decided(tmp_path, {"a": rows[:40]}, config, 20)
    }
    all_decisions = decided(tmp_path, {"a": rows}, config, 20)
    assert {
        row["sample_id"]: row for row in all_decisions if row["sample_id"] in earlier_decisions
    } == earlier_decisions

    assert re.search(r"cut-off of `best`: [\d.]+ instead of 2 from all", capsys.readouterr().err)

    # Without the option, all rows are judged again, although the inputs are the same.
    without_hold = dataclasses.replace(config, hold_cuts=False)
    updated = decided(tmp_path, {"a": rows}, without_hold, 20)
    assert updated != all_decisions
    assert updated == decided(tmp_path / "fresh", {"a": rows}, without_hold, 20)


def test_decisions_on_s3_equal_the_plain_python_implementation(s3: str) -> None:
    rows = {"a": make_rows(1, 20, "a")}
    config = Decide(rules=(Rule(name="best", top=0.5, by="clarity"),), balance=Balance(cap=2))
    storage = Storage(s3 + "/ws")
    # The 20 rows are stored in 3 parts of up to 7 rows.
    samples, *scores = store(storage, rows["a"], "a", 7)
    [*places] = dataset_parts((Source(name="a", kind="folder", path="x"),), (samples,))
    scored = tuple(ScoredPart(place, tuple(scores)) for place in places)
    record = decide(storage, Decision("d", scored, config))
    tables = [storage.read_table(record.path(part)) for part in range(3)]
    decisions = sorted(pa.concat_tables(tables).to_pylist(), key=lambda row: row["sample_id"])
    assert decisions == expected(rows["a"], config)


def test_duplicate_rule_names_are_refused() -> None:
    with pytest.raises(ValueError, match="duplicate rule name `r`"):
        Decide(rules=(Rule(name="r", keep="true"), Rule(name="r", keep="false")))


def test_balancing_by_a_value_that_no_sample_has_is_refused(tmp_path):
    rows = {"a": make_rows(1, 40, "a")}
    balance = Balance(by="metadata ->> 'lable'", cap=3)
    with pytest.raises(ValueError, match="'lable'` is NULL for all samples"):
        decided(tmp_path, rows, Decide(balance=balance), 7)
    nothing = Rule(name="nothing", keep="false")
    decided(tmp_path / "other", rows, Decide(rules=(nothing,), balance=balance), 7)


def test_a_balanced_topic_without_rows_is_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rows = {"a": make_rows(1, 40, "a")}
    decided(tmp_path, rows, Decide(balance=Balance(keep_rates={"cats": 0.5, "cars": 0.5})), 7)
    output = capsys.readouterr().err
    assert "balance names the topic `cars`, which no usable row of decisions/d has" in output
    assert "`cats`" not in output


@pytest.mark.parametrize(
    ("rule", "computed"),
    [
        (Rule(name="r", keep="clarity > 0.2"), [2]),
        (Rule(name="r", keep='NOT "Exact_Duplicate"'), [1, 2]),
        (Rule(name="r", keep="exact_group_size < 2"), [0, 1, 2]),
        (Rule(name="r", top=0.5, by="clarity"), [2]),  # The cut-off stays at the same row.
        (Rule(name="r", top=0.8, by="clarity"), [0, 1, 2]),
    ],
)
@pytest.mark.parametrize("min_parts", [0, 32])
def test_new_rows_recompute_only_the_parts_whose_inputs_have_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rule: Rule, computed: list[int], min_parts: int
) -> None:
    """The third part has a copy of a row of the first, and replaces a row of the second."""
    rows = make_rows(1, 60, "a")
    copied_id = rows[0]["sample_id"]
    replaced_id = rows[20]["sample_id"]

    def update(folder: Path, count: int) -> list[pa.Table]:
        storage = Storage(str(folder))
        samples, *groups = (
            dataclasses.replace(
                r, parts=tuple(dataclasses.replace(p, version="v") for p in r.parts)
            )
            for r in store(storage, rows[:count], "a", 20)
        )
        parts = []
        for start in range(0, count, 20):
            ids = [row["sample_id"] for row in rows[start : start + 20]]
            sizes = [1 + (count > 40 and id_ in (copied_id, replaced_id)) for id_ in ids]
            is_best = [count == 40 or id_ != replaced_id for id_ in ids]
            # The columns are the id, group, `representative`, group size and number of captions.
            table = pa.table([ids, ids, is_best, sizes, sizes], DUPLICATES.names)
            file = f"{start}-{count}.parquet"
            version = storage.write_part(
                f"duplicates/d/exact/{file}", table, DUPLICATES, "sample_id"
            )
            parts.append(Part(file, 20, version=version))
        duplicates = TableRecord("duplicates/d/exact", "", "", "sample_id", tuple(parts))
        places = dataset_parts((Source(name="a", kind="folder", path="x"),), (samples,))
        scored = tuple(ScoredPart(place, tuple(groups), (duplicates,)) for place in places)
        record = decide(storage, Decision("d", scored, Decide(rules=(rule,))))
        return [storage.read_table(record.path(n)) for n in range(len(record.parts))]

    update(tmp_path / "grown", 40)

    # Record which parts are written when the dataset grows from two parts to three.
    origins = []
    write = WholeTable.write
    monkeypatch.setattr(WholeTable, "write", lambda s, o, c: origins.append(o) or write(s, o, c))
    # With a minimum of 0, the parts are decided in tasks. With 32, there are too few for that.
    monkeypatch.setattr("nextscale.pipelines.decisions.part_scans.MIN_PARTS_FOR_TASKS", min_parts)
    grown = update(tmp_path / "grown", 60)
    assert origins == [f"a/{number:05d}" for number in computed]
    assert grown == update(tmp_path / "fresh", 60)


@pytest.mark.parametrize(("rows_per_task", "num_tasks"), [(50_000, 3), (8, 17)])
def test_small_sources_share_connections(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rows_per_task: int, num_tasks: int
) -> None:
    """A task has 16 parts, or 2 if these have enough rows. The last task has the 33rd part."""
    rows = {f"s{number}": make_rows(1, 4, f"s{number}") for number in range(33)}
    config = Decide(rules=(Rule(name="best", top=0.5, by="clarity"),), balance=Balance(cap=5))
    monkeypatch.setattr("nextscale.pipelines.decisions.part_scans.ROWS_PER_TASK", rows_per_task)
    connect = Mock(wraps=databases.borrow)
    monkeypatch.setattr(databases, "borrow", connect)

    in_tasks = decided(tmp_path, rows, config, per_part=4)
    # The driver has one connection, which suffices for the few queries of the cut-offs and the
    # decisions. The fingerprints need a pass over the parts.
    assert connect.call_count == 1 + num_tasks
    assert in_tasks == expected([row for part in rows.values() for row in part], config)


def test_a_held_cut_off_of_zero_stays_if_no_row_has_a_score(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = Decide(rules=(Rule(name="best", top=0.5, by="clarity"),), hold_cuts=True)
    for clarity, num_rows in ((0.0, 8), (None, 30)):
        rows = [row | {"clarity": clarity} for row in make_rows(0, num_rows, "a")]
        decided(tmp_path, {"a": rows}, config, 20)
    assert "`best`: 0 instead of none" in capsys.readouterr().err


def test_a_quantile_within_groups_keeps_the_best_of_each(tmp_path: Path) -> None:
    rows = make_rows(2, 90, "a")
    best = Rule(name="best", top=0.4, by="clarity", within="topic")
    config = Decide(rules=(Rule(name="wide", keep="width >= 200"), best))
    decisions = decided(tmp_path, {"a": rows}, config, 25)
    assert decisions == expected(rows, config)
    assert len({row["topic"] for row in decisions if row["status"] == "kept"}) == 4


def test_hold_cuts_is_refused_if_it_could_only_be_meant_for_resampling():
    with pytest.raises(ConfigError, match="only holds the cut-offs"):
        Decide(balance=Balance(), hold_cuts=True).check(pa.schema({"topic": pa.string()}))
