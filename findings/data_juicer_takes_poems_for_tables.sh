#!/usr/bin/env bash
# data-juicer 1.6.1 removes lines from poems and lists as tables, if two lines in a row have the
# same number of words.
#
# `remove_table_text_mapper` should remove tables with 2 to 20 columns. Any space separates two
# columns, so that two lines with four words are a table with four columns. With the default
# settings, normal text is removed as soon as it has short lines. There is no error, and the
# remaining lines often still look like a complete text.
#
# Observed:
#   before                                 after
#   Twinkle, twinkle, little star,         Twinkle, twinkle, little star,
#   How I wonder what you are!
#   Up above the world so high,
#   Like a diamond in the sky.
#
#   Rules for the workshop:                Rules for the workshop:
#   Wear safety glasses.
#   Never work alone.
#   Drinks are allowed in the kitchen.     Drinks are allowed in the kitchen.
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check \
  aiohttp==3.14.5 datasets==5.2.0 jsonargparse==4.55.0 py-data-juicer==1.6.1 ray==2.61.0 torch==2.13.0

"$folder/venv/bin/python" - <<'PYTHON'
from data_juicer.ops.mapper import RemoveTableTextMapper

POEM = """\
Twinkle, twinkle, little star,
How I wonder what you are!
Up above the world so high,
Like a diamond in the sky.
"""
RULES = """\
Rules for the workshop:
Wear safety glasses.
Never work alone.
Drinks are allowed in the kitchen.
"""

for text, kept in ((POEM, [0]), (RULES, [0, 3])):
    (result,) = RemoveTableTextMapper().process_batched({"text": [text]})["text"]
    print(result)
    lines = text.splitlines(keepends=True)
    assert result == "".join(lines[index] for index in kept), "the behaviour has changed"
PYTHON
