"""The last lines of a run, and its exit status."""

import json
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.recipes.images import ImageDocuments, ImageRecipe
from nextscale.pipelines.recipes.load import build_recipe, load_recipe
from nextscale.pipelines.run import curate, log_kept_samples
from nextscale.pipelines.summary.rejections import _not_packed_lines, loss_lines
from nextscale.tools.commands.cli import main
from nextscale.tools.commands.options import NOTHING_KEPT, exit_status
from tests.pipelines.small_tables import save_png, write_table


def keep(condition: str) -> Decide:
    return Decide(rules=(Rule(name="mine", keep=condition),))


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"decide": keep("width > 9000")}, ["rejected: mine", "change the rule `width > 9000`"]),
        ({"decide": keep("width > 560")}, ["%): mine. To keep more, lower its threshold 560"]),
        ({"decide": keep("format = 'GIF' AND width > 1")}, ["%): mine\n"]),
        ({"decide": keep("600 > width")}, ["%): mine. To keep more, raise its threshold 600"]),
        (
            {"decide": keep("(metadata->>'clip')::DOUBLE > 0.3")},
            ["rejected: mine:missing", "`(metadata->>'clip')::DOUBLE > 0.3` has no value here"],
        ),
        (
            {"decide": Decide(rules=(Rule(name="best", top=0.1, by="clarity"),))},
            ["rejected: best", "raise `top` of the rule `best`"],
        ),
        (
            {"decide": Decide(), "documents": ImageDocuments(level=1024)},
            ["not packed: documents:too_small_for_level", "lower documents.level"],
        ),
        (
            {"decide": keep("width < 600"), "documents": ImageDocuments(level=1024)},
            [" kept samples of mixed are not packed: documents:too_small_for_level"],
        ),
    ],
)
def test_a_frequent_reason_is_explained(
    curated: ImageRecipe,
    curate_here: Callable[[ImageRecipe], None],
    changes: dict[str, object],
    expected: list[str],
) -> None:
    recipe = replace(curated, **changes)  # type: ignore[arg-type]
    curate_here(recipe)
    text = "\n".join(loss_lines(recipe))
    for part in expected:
        assert part in text


def test_a_rule_that_rejects_few_samples_gets_no_advice(
    curated: ImageRecipe, curate_here: Callable[[ImageRecipe], None]
) -> None:
    recipe = replace(curated, decide=keep("width > 300"))
    curate_here(recipe)
    [line] = [line for line in loss_lines(recipe)[0].splitlines() if ": mine" in line]
    assert line == "  rejected 2 (12.5%): mine"


def test_missing_images_of_web_documents_are_reported(tmp_path: Path) -> None:
    """The documents are kept with their texts, so nobody would notice the loss otherwise."""
    page = {"texts": ["A cat.", None, None], "images": [None, "a.jpg", "b.jpg"]}
    (tmp_path / "pages.jsonl").write_text(json.dumps(page))
    source = {"name": "s", "kind": "jsonl", "path": str(tmp_path)}
    recipe = build_recipe(
        {"dataset": "d", "media": "web", "workspace": f"{tmp_path}/w", "sources": [source]}
    )
    curate(recipe)
    kept_line, lost_line, example, fix = "\n".join(loss_lines(recipe)).splitlines()
    assert kept_line == "d: 1 of 1 samples kept, documents: 1"
    assert lost_line == "2 of 2 images in documents of d rejected: missing"
    assert example in ("  example: a.jpg", "  example: b.jpg")
    assert "check `path`" in fix


def test_a_damaged_line_is_located(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text('{"text": "Hello."}\n{"text": "Hel\n[]\n')
    source = {"name": "s", "kind": "jsonl", "path": str(tmp_path)}
    recipe = build_recipe(
        {"dataset": "d", "media": "text", "workspace": f"{tmp_path}/w", "sources": [source]}
    )
    curate(recipe)
    # The two damaged lines start at bytes 19 and 33. Either may be the example.
    *_, example, fix = loss_lines(recipe)
    assert (
        "a.jsonl#19 (byte 19: the line is not JSON" in example or "a.jsonl#33 (byte 33" in example
    )
    assert fix == "  fix: correct this line of the file"


def test_a_run_that_keeps_no_sample_fails_unless_this_is_allowed(
    curated: ImageRecipe,
    curate_here: Callable[[ImageRecipe], None],
    capsys: pytest.CaptureFixture[str],
) -> None:
    # A run that keeps samples succeeds. It logs its totals, the rejections, and what is not packed.
    log_kept_samples(curated)
    assert exit_status(curated, allow_empty=False) == 0
    # Less than a fifth is not packed, so no advice follows.
    totals_line, *rule_lines, not_packed_line = capsys.readouterr().err.splitlines()
    assert not_packed_line.endswith("not packed: documents:too_small_for_level")
    assert all(
        rule.split()[0] in ("rejected", "failed", "lost", "resampling") for rule in rule_lines
    )
    assert re.fullmatch(r"mixed: \d+ of \d+ samples kept, documents: \d+", totals_line)

    # No image passes this rule.
    recipe = replace(curated, decide=keep("width > 9000"))
    curate_here(recipe)
    log_kept_samples(recipe)
    assert exit_status(recipe, allow_empty=False) == NOTHING_KEPT
    assert exit_status(recipe, allow_empty=True) == 0
    assert "\nno sample of mixed was kept\n" in capsys.readouterr().err


def test_the_losses_add_up_and_a_rare_failure_is_named_with_its_command(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    # Rule k rejects k + 2 images. One file is missing, and resampling drops 12 of the other 20.
    groups = [group for group in range(7) for _ in range(group + 2)] + [9] * 20
    rows = [{"image": save_png(n), "caption": "A pattern.", "g": g} for n, g in enumerate(groups)]
    write_table("a.parquet", [*rows, {"image": "none.png", "caption": "A pattern.", "g": 9}])
    rules = [{"name": f"rule{k}", "keep": f"(metadata->>'g') <> '{k}'"} for k in range(7)]
    recipe = {
        "dataset": "d",
        "workspace": "workspace",
        "sources": [{"name": "s", "kind": "parquet", "path": "data/a.parquet"}],
        "scores": [{"name": "hashes", "operators": ["md5"]}],
        "decide": {"rules": rules, "balance": {"by": "metadata->>'g'", "cap": 8}},
        "documents": {"level": 64},
    }
    Path("d.yaml").write_text(json.dumps(recipe))
    assert main(["curate", "d.yaml", "workspace=other"]) == 0

    output, summary = capsys.readouterr()
    assert "d: 8 of 56 samples kept" in summary
    losses = re.findall(r"(?m)^  (?:rejected|failed|lost) (\d+) \(.*?%\):? (\w+)", summary)
    assert losses[:2] == [("12", "balance"), ("8", "rule6")]
    assert losses[-1] == ("6", "for")
    assert sum(int(count) for count, _ in losses) == 56 - 8
    assert re.search(r"1 samples of d have failed \(\w+:missing\).*workspace retry", summary)
    assert "nextscale workspace retry d.yaml workspace=other" in output


def test_samples_whose_tokenizer_has_crashed_get_the_command_for_a_retry():
    steps = [("seen", 5), ("kept", 5), ("not packed tokenize:crashed", 2)]
    [line] = _not_packed_lines(load_recipe("demo"), steps)
    assert line.endswith("enough memory, and run `nextscale workspace retry`")
