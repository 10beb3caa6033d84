"""Audits: the sample of each subset, shares with their intervals, and the rule that follows."""

import shlex
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.decisions.snapshot import decided
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.tools.commands import cli
from nextscale.tools.reports import audit
from nextscale.tools.reports.explore.views import Explorer, GridQuery


def test_an_audit_draws_a_reproducible_sample_of_each_subset(curated: Recipe) -> None:
    state = decided(curated.storage, curated.dataset, curated.sources)
    with catalog.connect(curated.storage) as con:
        counts = dict(
            con.execute(
                f"SELECT format, count(*) FROM ({state.scores}) WHERE error IS NULL GROUP BY format"
            ).fetchall()
        )
        # The subsets are the file formats, and a sample counts as bad if it is wider than 300.
        subsets = audit.draw_samples(con, state, "format", "width > 300", num_samples=3)
        assert {subset.name: subset.num_samples for subset in subsets} == counts
        sample_sizes = {subset.name: len(subset.items) for subset in subsets}
        assert sample_sizes == {name: min(3, count) for name, count in counts.items()}

        # With `only_kept`, all drawn samples are kept.
        # The SQL constant 'all' puts every sample into one subset.
        kept_items = audit.draw_samples(con, state, "'all'", only_kept=True)[0].items
        kept_ids = tuple(item.sample_id for item in kept_items)
        status_sql = f"SELECT status FROM results WHERE sample_id IN {kept_ids}"
        assert set(con.execute(status_sql).fetchall()) == {("kept",)}

        # A larger sample starts with the smaller sample.
        widths = dict(con.execute(f"SELECT sample_id, width FROM ({state.scores})").fetchall())
        larger_subsets = audit.draw_samples(con, state, "format", "width > 300", num_samples=5)
        for smaller, larger in zip(subsets, larger_subsets, strict=True):
            assert larger.items[: len(smaller.items)] == smaller.items
            assert all(item.is_bad == (widths[item.sample_id] > 300) for item in larger.items)

        # An unknown column and a value that is not a condition are reported.
        for by, bad, message in (("missing", None, "missing"), ("format", "width", "a condition")):
            with pytest.raises(ConfigError, match=message):
                audit.draw_samples(con, state, by, bad)


def test_labels_lead_to_a_rule_that_drops_the_subset(
    curated: Recipe, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    recipe = tmp_path / "recipe.yaml"
    source = curated.sources[0]
    recipe.write_text(
        yaml.safe_dump(
            {
                "dataset": curated.dataset,
                "workspace": curated.workspace,
                "sources": [{"name": source.name, "kind": source.kind, "path": source.path}],
            }
        )
    )

    # Without labels, the audit prints a command for labelling each format.
    command = ["workspace", "audit", str(recipe), "--by", "format", "--samples", "3"]
    assert cli.main(command) == 0
    advice = [shlex.split(line.partition(": ")[2]) for line in capsys.readouterr().out.splitlines()]
    with closing(Explorer(curated)) as explorer:
        # Each printed command ends with a condition. Only the PNG samples are labelled as bad.
        for *_, where in advice:
            tiles = explorer.grid(GridQuery(where))["tiles"][:3]
            explorer.save("bad", {tile.sample_id: "PNG" in where for tile in tiles})

    # With labels, the audit finds that 100% of the PNG samples are bad, and prints a rule.
    state = decided(curated.storage, curated.dataset, curated.sources)
    with catalog.connect(curated.storage) as con:
        assert cli.main(command) == 0
        curated.storage.remove("labels")  # Other tests share the workspace.
        stdout = capsys.readouterr().out
        assert "100.0%" in stdout
        rule = {"name": "bad_subset", "keep": stdout.partition("This rule rejects them: ")[2]}
        con.execute(f"CREATE TABLE t AS SELECT * FROM ({state.scores})")
        kept_formats = con.execute(f"SELECT DISTINCT format FROM t WHERE {rule['keep']}").fetchall()
        assert "PNG" not in {format_ for (format_,) in kept_formats}
        assert len(kept_formats) > 1
    # A recipe must accept the suggested rule without an error.
    replace(curated, decide=Decide(rules=(Rule(**rule),)))
