"""Edits of a recipe's text change one entry, and keep all other lines."""

import yaml

from nextscale.tools.init.yaml_text import (
    copy_entries,
    has_entry,
    remove_entries,
    set_value,
    to_yaml,
)

TEXT = """\
path: my/photos      # The folder.
decide:
  rules:
    - name: small    # Too small.
      keep: >-
        width > 1
    # - {name: unsafe}
    - {name: blurred, keep: "clarity > 0.3"}

documents: {level: 256, task: t2i}
"""


def test_an_entry_is_removed_with_its_indented_lines_but_without_the_next_comment():
    lines = TEXT.splitlines(keepends=True)
    assert remove_entries(TEXT, "decide.rules.small", "absent") == "".join(lines[:3] + lines[6:])
    assert remove_entries(TEXT, "decide") == "".join(lines[:1] + lines[8:])
    assert not has_entry(TEXT, "decide.rules.unsafe")


def test_a_copied_entry_replaces_the_old_one_or_starts_its_section():
    other = "decide:\n  balance: {cap: 1}  # A cap.\n  rules: []\n"
    assert "\n" + other + "\n" in copy_entries(TEXT, other, "decide.rules", "decide.balance")


def test_any_value_can_be_set_and_a_comment_keeps_its_column():
    assert set_value(TEXT, "path", "a").startswith("path: a              # The folder.\n")
    for value in ("a #1: b", "123", "null", "a, [b]", "é" * 200):
        for place in ("path", "documents.level"):
            tree = yaml.safe_load(set_value(TEXT, place, to_yaml(value)))
            assert value in (tree["path"], tree["documents"]["level"])
            assert tree["documents"]["task"] == "t2i"
