"""Audits: the sample of each subset, shares with their intervals, and the rule that follows."""

import shlex
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.pipelines.commands import cli
from nextscale.pipelines.decisions.decide import Decide
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.snapshot import decided
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.reports import audit
from nextscale.pipelines.reports.explore.views import Explorer, GridQuery


def test_a_seeded_sample_of_each_subset(curated: Recipe) -> None:
    state = decided(curated.storage, curated.dataset, curated.sources)
    with catalog.connect(curated.storage) as con:
        counts = dict(
            con.execute(
                f"SELECT format, count(*) FROM ({state.scores}) WHERE error IS NULL GROUP BY format"
            ).fetchall()
        )
        subsets = audit.draw_samples(con, state, "format", "width > 300", num_samples=3)
        assert {subset.name: subset.num_samples for subset in subsets} == counts
        drawn = {subset.name: len(subset.items) for subset in subsets}
        assert drawn == {name: min(3, count) for name, count in counts.items()}
        kept = audit.draw_samples(con, state, "'all'", only_kept=True)[0].items
        status = f"SELECT status FROM results WHERE sample_id IN {tuple(i.sample_id for i in kept)}"
        assert set(con.execute(status).fetchall()) == {("kept",)}
        widths = dict(con.execute(f"SELECT sample_id, width FROM ({state.scores})").fetchall())
        more = audit.draw_samples(con, state, "format", "width > 300", num_samples=5)
        for few, many in zip(subsets, more, strict=True):
            assert many.items[: len(few.items)] == few.items
            assert all(item.is_bad == (widths[item.sample_id] > 300) for item in many.items)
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
    command = ["workspace", "audit", str(recipe), "--by", "format", "--samples", "3"]
    assert cli.main(command) == 0
    advice = [shlex.split(line.partition(": ")[2]) for line in capsys.readouterr().out.splitlines()]
    with closing(Explorer(curated)) as explorer:
        for *_, where in advice:  # as a person would
            tiles = explorer.grid(GridQuery(where))["tiles"][:3]
            explorer.save("bad", {tile.sample_id: "PNG" in where for tile in tiles})

    state = decided(curated.storage, curated.dataset, curated.sources)
    with catalog.connect(curated.storage) as con:
        assert cli.main(command) == 0
        curated.storage.remove("labels")  # other tests share the workspace
        printed = capsys.readouterr().out
        assert "100.0%" in printed
        [rule] = yaml.safe_load(printed[printed.index("  - name") :])
        con.execute(f"CREATE TABLE t AS SELECT * FROM ({state.scores})")
        kept = con.execute(f"SELECT DISTINCT format FROM t WHERE {rule['keep']}").fetchall()
        assert "PNG" not in {format_ for (format_,) in kept}
        assert len(kept) > 1
    replace(curated, decide=Decide(rules=(Rule(**rule),)))
