"""``nextscale explain``: all rows of one sample, and messages for ambiguous or unknown ones."""

import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import sample_id
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.decisions.duplicates.find import Duplicates
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.tools.reports.explain import explain

ROCKET = sample_id("some", "rocket.jpg")


def test_explain_lists_the_tables_in_the_order_of_the_data_flow(
    curated: Recipe, write_tokens: Callable[[Recipe], None]
) -> None:
    write_tokens(curated)
    storage = curated.storage
    with catalog.connect(storage) as con:
        # One of the documents failed to be tokenized, so it is not packed.
        [(key, id_, pack)] = con.sql(
            "SELECT key, sample_id, pack FROM results JOIN pack_plan USING (doc_id) "
            "ORDER BY key LIMIT 1"
        ).fetchall()
    lines = list(explain(storage, key, full=True))
    assert lines[0] == f"{id_}  {key}"
    # The columns of a table are indented further than its name.
    tables = [line.strip() for line in lines[1:] if not line.startswith("  ")]
    assert tables == [
        "samples/some",
        "scores/some/heuristics",
        "decisions/mixed",
        "captions/mixed",
        "documents/mixed",
        "tokens/mixed-256",
        "packs/mixed-256",
    ]

    values = [" ".join(line.split()) for line in lines]
    assert values[1].startswith("mixed: kept /")
    assert "status kept" in values
    assert f"pack {pack}" in values

    # The id and a prefix of it find the same sample as the key.
    for name in (id_, id_[:16]):
        assert list(explain(storage, name, full=True)) == lines


def test_explain_does_not_call_a_sample_kept_that_a_later_stage_has_lost(curated: Recipe) -> None:
    with catalog.connect(curated.storage) as con:
        [(id_,)] = con.sql(
            "SELECT min(sample_id) FROM results JOIN decisions USING (sample_id) "
            "WHERE decisions.status = 'kept' AND results.status <> 'kept'"
        ).fetchall()
    assert "status=kept until a later stage" in "\n".join(explain(curated.storage, id_))


def test_explain_shows_failures_and_truncates_long_values(curated: Recipe) -> None:
    # This truncated JPEG has failed, so it has no document.
    text = "\n".join(explain(curated.storage, "cut_off.jpg"))
    assert "truncated" in text
    assert "documents/mixed" not in text

    with catalog.connect(curated.storage) as con:
        [(evil_id,)] = con.sql(
            "SELECT sample_id FROM samples WHERE starts_with(key, 'evil')"
        ).fetchall()
    # This sample's caption has a million characters, and values are cut after 200.
    lines = list(explain(curated.storage, evil_id))
    assert max(map(len, lines)) < 300
    assert any(line.endswith(" characters)") for line in lines)


def test_explain_shows_the_failed_rules_and_the_original_of_a_copy(
    curated: Recipe, curate_here: Callable[[Recipe], None]
) -> None:
    """coffee.png and `no caption.png` are identical files, and either may be the copy."""
    rules = (Rule(name="copy", keep="NOT exact_duplicate"), Rule(name="big", top=0.1, by="width"))
    curate_here(replace(curated, duplicates=Duplicates(), decide=Decide(rules=rules)))
    names = ["coffee.png", "no caption.png"]
    # The name of a file is enough, and its full path may be pasted.
    texts = ["\n".join(explain(curated.storage, f"/data/photos/{name}")) for name in names]
    [copy_index] = [n for n, text in enumerate(texts) if "copy (NOT exact_duplicate)" in text]
    # The copy's line `group` has the id (32 hexadecimal digits) and the key of the other file.
    assert re.search(rf"group=[0-9a-f]{{32}} {names[1 - copy_index]}\s", texts[copy_index])
    assert "big (top 0.1 by width)" in "\n".join(explain(curated.storage, "tiny.png"))


def test_unknown_and_ambiguous_samples_are_reported(curated: Recipe, tmp_path: Path) -> None:
    # The key is rocket.jpg, and a part of a key is not enough.
    with pytest.raises(ConfigError, match="no sample has the id or key `rocket`"):
        list(explain(curated.storage, "rocket"))
    with pytest.raises(
        ConfigError, match=r"matches several samples: choose one of .* \(.*\), \.\.\."
    ):
        # The empty text is a prefix of every id.
        list(explain(curated.storage, ""))
    with pytest.raises(ConfigError, match="does not contain any samples: check --workspace"):
        list(explain(Storage(str(tmp_path)), ROCKET))
