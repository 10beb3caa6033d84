"""Texts that loop, in scripts with and without spaces."""

import json

import pyarrow as pa
import pytest

from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.web.loops import Loops, loop_fraction

SENTENCE = "The committee agreed that the old bridge should be painted before the festival. "
PROSE = " ".join(f"{number**3} of them came by line {number}." for number in range(60))


@pytest.mark.parametrize(
    "passage", [SENTENCE, "委员会同意在夏天之前粉刷旧桥。", "橋を塗ります。", "สวัสดีครับทุกคน", "ha "]
)
def test_a_loop_counts_without_its_first_passage(passage):
    assert loop_fraction(passage * 60) == pytest.approx(59 / 60, abs=0.01)


@pytest.mark.parametrize("number", ["{}. ", "({})", "[{}] ", "{}、", "第{}步"])
@pytest.mark.parametrize("numerals", [range(1, 11), "一二三四五六七八九十"])
def test_the_numbers_of_a_list_do_not_hide_a_loop(number, numerals):
    text = "\n".join(f"{number.format(numeral)}多喝水并且早点休息。" for numeral in numerals)
    assert loop_fraction(text) > 0.8


def test_a_table_of_numbers_is_no_loop():
    assert loop_fraction("\n".join(f"{a} times 7 equals {a * 7}." for a in range(40))) == 0


def test_prose_a_quotation_and_code_are_no_loops():
    assert loop_fraction(PROSE) == loop_fraction(SENTENCE * 2) == 0
    assert loop_fraction(f"Like this:\n```\n{SENTENCE * 20}\n```") == 0


def test_chats_have_the_score_of_their_worst_message_and_pages_of_all_texts():
    def chat(*texts):
        return {"messages": [{"role": "user", "content": text} for text in texts]}

    page = {"texts": [SENTENCE] * 5 + [None], "images": [None] * 5 + ["a.jpg"]}
    rows = [chat(PROSE, SENTENCE * 10), chat(*[SENTENCE] * 9), page, {"other": 1}]
    files = [json.dumps(row).encode() for row in rows]
    batch = pa.table({"bytes": files, "error": pa.nulls(len(rows), ERROR_TYPE)})
    scored = Loops()(batch)
    assert scored["loop_fraction"].to_pylist()[:3] == pytest.approx([0.9, 0, 0.8])
    assert scored["error"].is_valid().to_pylist() == [False, False, False, True]
    assert Loops()(batch.slice(0, 0)).schema == scored.schema
