"""Stored decisions are read with the rules of their run, not with those of the recipe."""

from collections.abc import Callable
from dataclasses import replace

import pyarrow as pa
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog, databases
from nextscale.infra.sql.queries import scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.decision_schemas import DUPLICATES
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.operators.image.clarity import Clarity
from nextscale.pipelines.decisions.columns import ScoredPart
from nextscale.pipelines.decisions.decide import Decision, decide, decisions_sql, prepare_cuts
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.decisions.snapshot import Decided, decided, rules
from nextscale.pipelines.decisions.waivers import WAIVERS
from nextscale.pipelines.recipes.images import ImageRecipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.recipes.sections import ScoreGroup


def test_the_snapshot_has_the_rules_of_the_run_and_not_of_the_recipe(curated: ImageRecipe) -> None:
    assert rules(curated.storage, curated.dataset) == curated.decide.rules
    changed_recipe = replace(curated, decide=Decide(rules=(Rule(name="other", keep="width > 1"),)))
    snapshot = decided(changed_recipe.storage, changed_recipe.dataset, changed_recipe.sources)
    assert snapshot.config == curated.decide
    assert not snapshot.stale


def test_each_rule_receives_the_rows_that_passed_the_earlier_rules(curated: ImageRecipe) -> None:
    snapshot = decided(curated.storage, curated.dataset, curated.sources)
    with catalog.connect(curated.storage) as con:
        # Count the rows that reach each rule, and the rows that pass it.
        rule_counts = []
        for arrival in snapshot.arrivals(con):
            [(arrived, passed)] = con.sql(
                f"SELECT count(*), count(*) FILTER (({arrival.failure}) IS NULL) "
                f"FROM ({arrival.rows})"
            ).fetchall()
            rule_counts.append((arrived, passed))
        # Count the rejected rows of the stored decisions by reason.
        [(reasons,)] = con.sql(
            "SELECT map_from_entries(list((reason, n))) FROM (SELECT reason, count(*) AS n "
            "FROM decisions WHERE status = 'rejected' GROUP BY reason)"
        ).fetchall()

    # The rows that pass a rule reach the next one, and the others have the rule as their reason.
    assert [num_passed for _, num_passed in rule_counts[:-1]] == [
        arrived for arrived, _ in rule_counts[1:]
    ]
    for rule, (arrived, passed) in zip(curated.decide.rules, rule_counts, strict=True):
        assert arrived - passed == reasons[rule.name]


def test_changed_scores_make_decisions_stale(
    curated: ImageRecipe,
    score_here: Callable[[Recipe], None],
    outdate_scores: Callable[[Recipe], None],
) -> None:
    group = ScoreGroup(name="heuristics", operators=(Clarity(short_side=256),))
    score_here(replace(curated, scores=(group,)))  # Another recipe has other settings.
    assert not decided(curated.storage, curated.dataset, curated.sources).stale

    # `outdate_scores` changes the version of a part of the scores that the decisions have read.
    score_here(curated)
    outdate_scores(curated)
    assert decided(curated.storage, curated.dataset, curated.sources).stale


def test_stored_rules_are_checked(curated: ImageRecipe) -> None:
    snapshot = decided(curated.storage, curated.dataset, curated.sources)
    unsafe_rule = Rule(name="bad", keep="(SELECT true)")
    with (
        catalog.connect(curated.storage) as con,
        pytest.raises(ConfigError, match="rule `bad`"),
    ):
        replace(snapshot, config=Decide(rules=(unsafe_rule,))).arrivals(con)


def test_the_snapshot_includes_duplicates_and_captions(curated: ImageRecipe) -> None:
    storage = curated.storage
    original = decided(storage, curated.dataset, curated.sources)
    duplicates = tuple(_duplicates(storage, original, kind) for kind in ("perceptual", "exact"))
    captions = records.load_record(storage, "captions/mixed")

    # The first decision uses the duplicates.
    parts = tuple(ScoredPart(p.place, p.groups, duplicates) for p in original.parts)
    duplicate_rules = (
        Rule(name="single", keep="NOT exact_duplicate AND NOT perceptual_duplicate"),
    )
    score_record = decide(storage, Decision("mixed", parts, Decide(rules=duplicate_rules)))
    scored = decided(storage, "mixed", curated.sources)
    assert scored.parts == parts
    assert not scored.stale

    # The second decision also uses the captions.
    captioned_parts = tuple(replace(part, captions=captions) for part in parts)
    caption_config = Decide(
        rules=(Rule(name="long", keep="length(text) > 20 AND NOT exact_duplicate"),)
    )
    caption_record = decide(
        storage, Decision("mixed", captioned_parts, caption_config, "caption_decisions")
    )
    inputs = [record.table for record in Decision("mixed", captioned_parts, caption_config).inputs]
    assert set(caption_record.inputs) >= set(inputs)
    captioned = decided(storage, "mixed", curated.sources, "caption_decisions")
    assert (captioned.parts, captioned.config, captioned.stale) == (
        captioned_parts,
        caption_config,
        False,
    )
    assert rules(storage, "mixed", "caption_decisions") == caption_config.rules
    assert rules(storage, "mixed") == duplicate_rules

    # The SQL of each snapshot reproduces its stored table.
    with databases.borrow(storage) as con:
        for snapshot, record in ((scored, score_record), (captioned, caption_record)):
            decision = snapshot.with_config(snapshot.config)
            con.register("waivers", WAIVERS.empty_table())
            sql = decisions_sql(storage, decision, prepare_cuts(con, storage, decision))
            rows = con.sql(f"SELECT * FROM ({sql}) ORDER BY sample_id").fetchall()
            table_scan = scan(storage, record)
            assert rows == con.sql(f"SELECT * FROM {table_scan} ORDER BY sample_id").fetchall()
            assert {status for _, status, *_ in rows} == {"kept", "rejected", "failed"}
        assert {"exact_group", "exact_duplicate"} <= set(captioned.columns(con).names)


def _duplicates(storage: Storage, snapshot: Decided, kind: str) -> TableRecord:
    """Write a table in which every third row of a part is a duplicate of the first."""
    schema = pa.schema([field.remove_metadata() for field in DUPLICATES])
    written = []
    for number, part in enumerate(snapshot.parts):
        ids = storage.read_table(part.place.samples.path(part.place.part))["sample_id"].to_pylist()
        copies = set(ids[3::3])
        rows = [(id_, ids[0] if id_ in copies else id_, id_ not in copies, 1, 1) for id_ in ids]
        columns = [list(column) for column in zip(*rows, strict=True)]
        file = f"part-{number:05d}.parquet"
        table = pa.Table.from_arrays([pa.array(c) for c in columns], schema=schema)
        path = f"duplicates/mixed/{kind}/{file}"
        version = storage.write_part(path, table, DUPLICATES, "sample_id")
        written.append(Part(file, len(ids), version=version))
    record = TableRecord(f"duplicates/mixed/{kind}", kind, kind, "sample_id", tuple(written))
    records.save_record(storage, record)
    return record


def test_a_duplicates_table_with_too_few_parts_is_refused(curated: ImageRecipe) -> None:
    snapshot = decided(curated.storage, "mixed", curated.sources)
    exact = _duplicates(curated.storage, snapshot, "exact")
    parts = tuple(ScoredPart(p.place, p.groups, (exact,)) for p in snapshot.parts)
    decide(curated.storage, Decision("mixed", parts, curated.decide))

    # Remove all parts but the first from the record of the duplicates.
    records.save_record(curated.storage, replace(exact, parts=exact.parts[:1]))
    with pytest.raises(ConfigError, match="duplicates/mixed/exact is older than its samples"):
        decided(curated.storage, "mixed", curated.sources)


def test_without_a_run_record_the_rules_are_unknown(curated: ImageRecipe) -> None:
    curated.storage.remove("runs")
    with pytest.raises(ConfigError, match="has no record of the run that wrote decisions/mixed"):
        decided(curated.storage, curated.dataset, curated.sources)


def test_a_missing_score_table_is_reported_with_its_remedy(curated: ImageRecipe) -> None:
    curated.storage.remove("scores/some/heuristics")
    with pytest.raises(
        ConfigError, match="scores/some/heuristics does not exist: run `nextscale curate`"
    ):
        decided(curated.storage, curated.dataset, curated.sources)
