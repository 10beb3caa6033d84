"""Hashes and quality measures of texts and chats, and invalid samples."""

import hashlib
import json
import unicodedata
from typing import Any

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.text.text_probe import TextProbe, Turn, measure, parse

PROSE = """\
The harbour lay quiet that morning, and the boats had not yet come in. A man with a dog walked
along the wall; he stopped to look at the water.

"It will rain," he said. Nobody was there to hear it.
"""
CHAT = [
    {"role": "system", "content": ""},
    {"role": "user", "content": "Name a colour."},
    {"role": "assistant", "content": "Blue."},
]


def batch(samples: list[Any], errors: dict[int, Any] | None = None) -> pa.Table:
    data = [s if s is None or isinstance(s, bytes) else json.dumps(s).encode() for s in samples]
    failed = [(errors or {}).get(row) for row in range(len(samples))]
    return pa.table(
        {"bytes": pa.array(data, pa.large_binary()), "error": pa.array(failed, ERROR_TYPE)}
    )


def probe(*samples: Any) -> list[dict[str, Any]]:
    return TextProbe()(batch(list(samples))).to_pylist()


def test_prose_passes_the_limits_of_gopher_and_c4() -> None:
    [row] = probe({"text": PROSE})
    assert row["error"] is None
    assert (row["kind"], row["num_turns"]) == ("text", 0)
    assert row["num_chars"] == len(PROSE)
    assert row["num_words"] == len(PROSE.split())
    assert row["num_lines"] == 3

    # Gopher keeps texts whose mean word length is 3 to 10 characters.
    assert 3 <= row["mean_word_chars"] <= 10
    assert row["letter_word_fraction"] == 1.0
    # The stop words are "the", "that", "and", "with" and "to".
    assert row["stop_words"] == 5
    # The first of the three lines ends in the middle of a sentence.
    assert row["ended_line_fraction"] == pytest.approx(2 / 3)
    for name in (
        "symbol_fraction",
        "bullet_line_fraction",
        "ellipsis_line_fraction",
        "top_4gram_fraction",
    ):
        assert row[name] == 0.0
    letters = sum(map(str.isalnum, PROSE))
    assert row["alnum_fraction"] == pytest.approx(letters / len(PROSE))


def test_each_kind_of_junk_shows_in_its_own_measure() -> None:
    keywords, symbols, listing, truncated, repeated = probe(
        {"text": "buy cheap shoes " * 50},
        {"text": "# # #tag ... ... 12 34 56 78 90"},
        {"text": "\n".join(f"- item {i}" for i in range(9)) + "\nend"},
        {"text": "read more...\nand more…\nfull stop."},
        {"text": "Subscribe to our letter.\n" * 4 + "A line of its own."},
    )
    assert keywords["top_3gram_fraction"] == keywords["repeated_10gram_fraction"] == 1.0
    # The ten words contain three "#", and only "#tag" has letters.
    assert symbols["symbol_fraction"] == pytest.approx(3 / 10)
    assert symbols["letter_word_fraction"] == pytest.approx(0.1)

    # Nine of ten lines start with a bullet, and two of three lines end with an ellipsis.
    assert listing["bullet_line_fraction"] == pytest.approx(0.9)
    assert truncated["ellipsis_line_fraction"] == pytest.approx(2 / 3)
    # Three of the five lines repeat an earlier line.
    assert repeated["repeated_line_fraction"] == pytest.approx(3 / 5)
    assert repeated["repeated_line_char_fraction"] > repeated["repeated_line_fraction"]


def test_a_chat_is_measured_as_its_contents() -> None:
    [row] = probe({"messages": CHAT})

    # `CHAT` has an empty system message, "Name a colour." and "Blue."
    assert (row["kind"], row["num_turns"], row["num_words"]) == ("chat", 3, 4)
    assert row["num_chars"] == len("Name a colour.Blue.")


def test_the_hash_ignores_differences_in_whitespace_and_unicode_normalisation() -> None:
    spacings = ["Two  words\n", " Two words", "Two\u3000words\r\n\r\n"]
    accents = ["caf\u00e9", "cafe\u0301"]
    others = ["two words", "Twowords", "Two words."]
    rows = probe(*({"text": text} for text in (*spacings, *accents, *others)))
    hashes = [row["sha256"] for row in rows]

    # The spacings share one hash, the accents share another, and all others have their own.
    assert len(set(hashes[:3])) == len(set(hashes[3:5])) == 1
    assert len(set(hashes)) == 2 + len(others)

    # The hash of a chat also depends on its roles.
    chat, respaced, other_role = probe(
        {"messages": CHAT},
        {"messages": [CHAT[0], CHAT[1] | {"content": "Name  a colour."}, CHAT[2]]},
        {"messages": [CHAT[0], CHAT[1] | {"role": "assistant"}, CHAT[2]]},
    )
    assert chat["sha256"] == respaced["sha256"] != other_role["sha256"]
    assert len(bytes.fromhex(chat["sha256"])) == hashlib.sha256().digest_size


BAD: list[tuple[Any, str]] = [
    (None, "missing_bytes"),
    (b"\xff{}", "bad_utf8"),
    (b"", "bad_json"),
    (b"[" * 50_000, "bad_json"),
    (["text"], "bad_json"),
    ({"words": "a"}, "bad_json"),
    ({"text": 5}, "bad_text"),
    ({"text": None}, "bad_text"),
    ({"text": ["a"]}, "bad_text"),
    ({"text": "nul \0"}, "bad_text"),
    (b'{"text": "\\ud800"}', "bad_text"),
    ({"text": ""}, "empty"),
    ({"text": " \n\u3000\t"}, "empty"),
    ({"messages": []}, "bad_messages"),
    ({"messages": {}}, "bad_messages"),
    ({"messages": "user: hi"}, "bad_messages"),
    ({"messages": [None]}, "bad_messages"),
    ({"messages": [{"role": "tool", "content": "a"}]}, "bad_messages"),
    ({"messages": [{"role": ["user"], "content": "a"}]}, "bad_messages"),
    ({"messages": [{"role": "user"}]}, "bad_messages"),
    ({"messages": [{"role": "user", "content": [{"type": "text"}]}]}, "bad_messages"),
    ({"messages": [{"role": "user", "content": "\0"}]}, "bad_text"),
    ({"messages": CHAT[:1]}, "empty"),
]


@given(st.lists(st.sampled_from([*" \n\t\r\xa0\u2003\x1f", "The", "of", "e\u0301", "x", "\u200b"])))
def test_the_hash_and_the_stop_words_follow_their_definitions(pieces):
    text = "".join(pieces) + "."
    measures = measure([Turn(None, text)])
    words = unicodedata.normalize("NFC", text).split()
    hashed = json.dumps([[None, " ".join(words)]]).encode()
    assert measures["sha256"] == hashlib.sha256(hashed).hexdigest()
    assert measures["stop_words"] == len({"the", "of"} & {word.lower() for word in words})


def test_an_invalid_text_fails_only_its_row() -> None:
    earlier_error = {"stage": "index", "type": "bad_json", "message": "m"}

    # `BAD` lists invalid samples with their error types. A valid and a failed row follow them.
    samples = [sample for sample, _ in BAD]
    rows = TextProbe()(batch([*samples, {"text": "fine"}, None], {len(BAD) + 1: earlier_error}))
    *failed, valid, failed_earlier = rows.to_pylist()
    for (sample, type_), row in zip(BAD, failed, strict=True):
        assert (row["error"]["stage"], row["error"]["type"]) == ("probe", type_), sample
        assert "\n" not in row["error"]["message"]
        assert {row[name] for name in TextProbe.writes.names} == {None}
    assert valid["error"] is None
    assert valid["num_words"] == 1
    assert failed_earlier["error"] == earlier_error


def test_an_empty_batch_gives_the_columns() -> None:
    result = TextProbe()(batch([]))
    assert len(result) == 0
    assert all(result.schema.field(f.name).type == f.type for f in TextProbe.writes)


@pytest.mark.integration
@settings(max_examples=200, deadline=None)
@given(text=st.text())
def test_any_text_is_measured_within_its_ranges(text: str) -> None:
    [row] = probe({"text": text})
    if not text.strip() or "\0" in text:
        assert row["error"]["type"] in ("empty", "bad_text")
        return
    assert row["error"] is None
    assert parse(json.dumps({"text": text}).encode()) == [Turn(None, text)]

    # Every column with the unit "0..1" stays in this range.
    for field in TextProbe.writes:
        if field.metadata[b"unit"] == b"0..1":
            assert 0 <= row[field.name] <= 1, field.name

    # Normalising the text beforehand does not change its hash.
    normalised = " ".join(unicodedata.normalize("NFC", text).split())
    assert measure([Turn(None, normalised)])["sha256"] == row["sha256"]


def test_a_text_of_a_megabyte_is_measured() -> None:
    many_words, one_word = probe({"text": "word " * 200_000}, {"text": "x" * 1_000_000})
    assert many_words["num_words"] == 200_000
    assert one_word["mean_word_chars"] == 1_000_000


def test_formulas_and_code_do_not_count_as_repetition() -> None:
    # The four texts repeat lines in $$ formulas, bracketed formulas, C code and fenced code.
    steps = [
        f"Step {name} gives\n$$\nf(x) = \\frac{{x + {n}}}{{x - 1}}\n$$"
        for n, name in enumerate("abcdef")
    ]
    brackets = [step.replace("$$\nf", "\\[\nf").replace("$$", "\\]") for step in steps]
    functions = [f"int f{n}(int x{n})\n{{\n    return x{n};\n}}" for n in range(9)]
    fenced = ["Run these lines.\n```", *["x = step(x)"] * 9, "```"]
    for row in probe(*({"text": "\n".join(t)} for t in (steps, brackets, functions, fenced))):
        assert row["repeated_line_fraction"] == row["repeated_5gram_fraction"] == 0

    # Prices are not formulas, so eight of these nine lines count as repeats.
    [spam] = probe({"text": "Buy it for $5 or $6 now!\n" * 9})
    assert spam["repeated_line_fraction"] > 0.8
