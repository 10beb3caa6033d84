"""Cards show rules without anything that could name a person or a sample."""

from pathlib import Path

import pytest

from nextscale.pipelines.summary.card_facts import quote_sql
from tests.pipelines.projects import command, save_recipe, save_rows


@pytest.mark.parametrize(
    "sql",
    [
        "(metadata ->> 'user') <> 'secret'",
        "sha256 NOT IN ('a', 'secret')",
        "caption NOT LIKE '%O''secret%'",
        r"caption <> E'O\'secret'",
        "caption <> $$secret$$ AND caption <> $a$ $$ secret $a$",
        "width > 1 -- for secret's sake",
        "width > 1 /* outer /* inner */ secret */",
        "(metadata ->> 'topic') <> 'secret'",
        "topic = 'art' OR caption = 'secret'",
        "(metadata ->> 'secret@example.org') IS NULL",
        "(metadata ->> 'user')::INT NOT IN (1, 74185296)",
        "(metadata ->> 'user')::INT <> 74185296",
        "74185296 <> chat AND chat <> -74185296 AND NOT list_contains(users, 74185296)",
        "width BETWEEN 1 AND 2 AND 74185296 <> chat",
        "len(list_filter(tags, tag -> 'secret' = tag)) = 0",
        "(metadata -> 'people' ->> 'secret') IS NULL",
        'metadata."secret@example.org" IS NULL',
    ],
)
def test_private_values_are_hidden(sql):
    """In these rules, "secret" represents a private text, and 74185296 a user's id."""
    assert "secret" not in quote_sql(sql)
    assert "74185296" not in quote_sql(sql)


@pytest.mark.parametrize(
    "sql",
    [
        "aesthetic > 3.9 OR image_type != 'photo'",
        "language NOT IN ('en', 'de') AND caption <> ''",
        "least(width, (metadata ->> 'original_width')::INT) >= 1024",
        "num_words BETWEEN 50 AND 100000 AND year between -1000 and 2020",
    ],
)
def test_thresholds_fields_and_categories_are_shown(sql):
    assert quote_sql(sql) == f"`{sql}`"


@pytest.mark.integration
def test_the_card_of_packs_names_nobody(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_rows("texts/rows.jsonl", [{"text": "A text.", "user": "ben"}])
    rules = [{"name": "opted_out", "keep": "(metadata ->> 'user') <> 'anna@example.org'"}]
    sections = {"decide": {"rules": rules}, "tokenize": {}, "pack": {}}
    command("pack", save_recipe("texts", "jsonl", media="text", **sections))
    assert "opted_out" in Path("workspace/packs/texts-256/README.md").read_text()
    files = [path for path in Path("workspace/packs").rglob("*") if path.is_file()]
    assert not [path for path in files if b"anna@" in path.read_bytes()]
