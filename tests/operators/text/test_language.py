"""Identification of languages in many scripts."""

import pickle
from concurrent.futures import ThreadPoolExecutor

import pytest

from nextscale.infra.schema import digest
from nextscale.operators.text.language import MAX_CHARS, UNKNOWN, Language, load_identifier
from tests.operators.text.example_texts import SENTENCES, text_batch

pytest.importorskip("py3langid")


def languages(*texts: str) -> list[tuple[str, float]]:
    rows = Language()(text_batch([{"text": text} for text in texts])).to_pylist()
    return [(row["language"], row["language_score"]) for row in rows]


def test_languages_are_identified() -> None:
    predictions = languages(*SENTENCES.values())
    assert [name for name, _ in predictions] == list(SENTENCES)
    assert min(score for _, score in predictions) > 0.5


def test_short_texts_and_symbols_have_low_scores() -> None:
    predictions = languages("Hello", "x", "12345 67890", "?!", "😀😀", "--- * * * ---", "   .   ")
    assert max(score for _, score in predictions) < 0.3
    # These are "x", "?!" and the emojis.
    assert predictions[1] == predictions[3] == predictions[4] == (UNKNOWN, 0.0)


def test_a_chat_is_read_as_its_contents_and_long_texts_from_their_start() -> None:
    messages = [
        {"role": "user", "content": SENTENCES["fr"]},
        {"role": "assistant", "content": SENTENCES["fr"][::-1]},
    ]

    # The Russian part is longer, but it starts after the `MAX_CHARS` that are read.
    german_start = ((SENTENCES["de"] + " ") * 200)[:MAX_CHARS]
    long_text = {"text": german_start + SENTENCES["ru"] * 200}
    rows = Language()(text_batch([{"messages": messages}, long_text]))
    assert rows["language"].to_pylist() == ["fr", "de"]


def test_rows_depend_on_nothing_but_their_text() -> None:
    texts = [*SENTENCES.values()] * 20
    operator = Language()
    # There are 14 distinct sentences.
    alone = [operator(text_batch([{"text": text}])).to_pylist()[0] for text in texts[:14]] * 20
    together = operator(text_batch([{"text": text} for text in texts])).to_pylist()
    assert [row["language_score"] for row in together] == [row["language_score"] for row in alone]

    # Threads that share the operator give the same rows.
    with ThreadPoolExecutor(4) as pool:
        tables = pool.map(operator, [text_batch([{"text": text}]) for text in texts])
        assert [table.to_pylist()[0] for table in tables] == alone


def test_an_invalid_row_fails_and_an_earlier_error_is_kept() -> None:
    earlier_error = {"stage": "probe", "type": "empty", "message": "m"}

    # Row 0 is invalid JSON, row 1 is valid, and row 2 has the earlier error.
    rows = Language()(
        text_batch([b"{", {"text": "Guten Tag."}, None], {2: earlier_error})
    ).to_pylist()
    assert rows[0]["error"]["stage"] == "language"
    assert rows[1]["error"] is None
    assert rows[2]["error"] == earlier_error
    assert [row["language"] is None for row in rows] == [True, False, True]

    # An empty batch still gets the declared columns.
    empty = Language()(text_batch([]))
    assert len(empty) == 0
    assert all(empty.schema.field(f.name).type == f.type for f in Language.writes)


def test_the_model_is_not_pickled_and_its_version_is_in_the_identity(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    operator = Language()
    operator(text_batch([{"text": "a"}]))

    # The call has loaded the model, which would not fit into 500 bytes.
    assert len(pickle.dumps(operator)) < 500
    assert pickle.loads(pickle.dumps(operator)) == operator

    # The weights decide the identity, and those of py3langid 0.4.0 keep their stored scores.
    monkeypatch.setattr("importlib.metadata.version", lambda name: "9.9")
    assert operator.identity == digest("py3langid", "0.4.0")
    monkeypatch.setattr("nextscale.operators.text.language.hash_file", lambda path: "other")
    assert operator.identity != digest("py3langid", "0.4.0")


def test_the_compiled_loop_gives_the_scores_of_the_library() -> None:
    from py3langid.langid import MODEL_FILE, LanguageIdentifier

    library = LanguageIdentifier.from_model_file(MODEL_FILE, norm_probs=True)
    for text in (*SENTENCES.values(), " ".join(SENTENCES.values()), "😀" * MAX_CHARS, "", "x"):
        name, score = library.classify(text)
        assert load_identifier().classify(text) == (name, pytest.approx(score, abs=1e-6))
