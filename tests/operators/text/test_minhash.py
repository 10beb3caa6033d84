"""Signatures estimate how similar texts are, in all scripts."""

import random
from typing import Any

import numpy as np

from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.text.minhash import VALUES, Minhash
from tests.operators.text.example_texts import SENTENCES, ngrams, text_batch


def similarity(*texts: str) -> float:
    """Estimate the similarity of two texts."""
    rows = Minhash()(text_batch([{"text": text} for text in texts]))["minhash"].to_pylist()
    first, second = (np.frombuffer(row, np.uint16) for row in rows)
    assert len(first) == VALUES
    return float((first == second).mean())


def test_the_estimate_has_the_error_of_independent_hash_functions() -> None:
    rng = random.Random(5)
    vocabulary = [f"{number:x}" for number in range(3000)]
    errors = []
    variances = []

    # Each random text is compared with a copy that has 4% other words and starts later.
    for _ in range(400):
        words = rng.choices(vocabulary, k=rng.choice([8, 50, 400]))
        edited_words = [rng.choice(vocabulary) if rng.random() < 0.04 else word for word in words]
        edited_words = edited_words[rng.randrange(len(words) // 4) :]
        original_ngrams = ngrams(words)
        edited_ngrams = ngrams(edited_words)

        # MinHash estimates this Jaccard similarity of the word 5-grams.
        exact = len(original_ngrams & edited_ngrams) / len(original_ngrams | edited_ngrams)
        errors.append(similarity(" ".join(words), " ".join(edited_words)) - exact)
        # With independent hash functions, the number of equal values is binomial.
        variances.append(exact * (1 - exact) / VALUES)
    # The estimate is unbiased, and its mean squared error is near the binomial variance.
    assert abs(np.mean(errors)) < 0.008
    assert 0.8 < np.mean(np.square(errors)) / np.mean(variances) < 1.25


def test_case_and_punctuation_and_ligatures_do_not_affect_the_signature() -> None:
    # U+FB01 is the ligature "fi".
    text = "The boats came home with the tide, and the \ufb01sh smelled of salt."
    for variant in (text.upper(), text.replace(" ", "\n\n- "), text.replace("\ufb01", "fi")):
        assert similarity(text, variant) == 1
    assert similarity(text, text + " And of tar.") < 1
    assert similarity("One two three.", "one, two: three") == 1

    # A text of fewer than five words is a single n-gram, so one other word leaves no match.
    assert similarity("one two three", "one two four") == 0


def test_languages_without_spaces_are_compared_by_characters() -> None:
    """A changed character affects five of the character 5-grams, not the whole sentence."""
    for language in ("zh", "ja"):
        text = SENTENCES[language]

        # Without its last two characters, a sentence is similar. As one word, it would score 0.
        assert 0.35 < similarity(text * 1, text[:-2]) < 1
        assert similarity(text, text.replace("。", "")) == 1

    # Each sentence is identical only to itself.
    for first in SENTENCES.values():
        assert [similarity(first, other) for other in SENTENCES.values()].count(1) == 1


def test_rows_without_words_and_failed_rows_have_no_signature() -> None:
    earlier_error: dict[str, Any] = {"stage": "probe", "type": "empty", "message": "m"}
    chat = {"messages": [{"role": "user", "content": "Hi, you."}, {"role": "user", "content": "a"}]}
    joined = {"messages": [{"role": "user", "content": "hi you a"}]}

    # The rows are punctuation, two chats with the same words, invalid JSON and a failed row.
    samples = [{"text": "?!"}, joined, chat, b"{", None]
    rows = Minhash()(text_batch(samples, {4: earlier_error})).to_pylist()
    assert [row["minhash"] is None for row in rows] == [True, False, False, True, True]
    assert rows[1]["minhash"] == rows[2]["minhash"]
    assert [row["error"] and row["error"]["stage"] for row in rows[2:]] == [
        None,
        "minhash",
        "probe",
    ]

    # An empty batch keeps its error column.
    empty = Minhash()(text_batch([]))
    assert (len(empty), empty.schema.field("error").type) == (0, ERROR_TYPE)


def test_chats_are_compared_by_what_distinguishes_them() -> None:
    # Each chat is (question, answer). The result is the fraction of equal signature values.
    def chat_similarity(*chats: tuple[str, str]) -> float:
        samples = [
            {"messages": [{"role": "user", "content": q}, {"role": "assistant", "content": a}]}
            for q, a in chats
        ]
        rows = Minhash()(text_batch(samples))["minhash"].to_pylist()
        return float(np.equal(*(np.frombuffer(row, np.uint16) for row in rows)).mean())

    long_text = " ".join(f"rule{number}" for number in range(400))
    good = "The film was a delight."
    bad = "I left after ten minutes."

    # A shared long instruction does not make two chats similar, wherever it appears.
    assert chat_similarity((f"{long_text} {good}", "Done."), (f"{long_text} {bad}", "Done.")) < 0.4
    assert chat_similarity((f"{good} {long_text}", "Done."), (f"{bad} {long_text}", "Done.")) < 0.4
    system = {"role": "system", "content": long_text}
    samples = [{"messages": [system, {"role": "user", "content": q}]} for q in (good, bad)]
    first, second = Minhash()(text_batch(samples))["minhash"].to_pylist()
    assert np.equal(*(np.frombuffer(row, np.uint16) for row in (first, second))).mean() < 0.1

    # A shared question or a shared answer is not enough either.
    assert chat_similarity((long_text, good), (long_text, bad)) < 0.1
    assert chat_similarity((good, long_text), (bad, long_text)) < 0.1

    # Chats that differ only in one word and in case are similar.
    edited = long_text.replace("rule200", "other")
    assert chat_similarity((long_text, long_text), (edited.upper(), edited)) > 0.85
