"""Identification of languages in many scripts."""

import json
import pickle
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pyarrow as pa
import pytest

from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.text.language import MAX_CHARS, UNKNOWN, Language

pytest.importorskip("py3langid")

SENTENCES = {
    "en": "The committee agreed that the report should be published before the end of the year.",
    "de": "Der Ausschuss war sich einig, dass der Bericht vor Jahresende erscheinen soll.",
    "fr": "Le comité a convenu que le rapport devait être publié avant la fin de l'année.",
    "es": "El comité acordó que el informe debía publicarse antes de fin de año.",
    "it": "Il comitato ha convenuto che la relazione dovesse essere pubblicata entro l'anno.",
    "pt": "O comité concordou que o relatório deveria ser publicado antes do final do ano.",
    "nl": "De commissie was het erover eens dat het verslag dit jaar moet verschijnen.",
    "pl": "Komisja zgodziła się, że sprawozdanie powinno zostać opublikowane przed końcem roku.",
    "ru": "Комитет согласился, что отчёт должен быть опубликован до конца года.",
    "zh": "委员会同意应在年底前发布该报告。",
    "ja": "委員会は年末までに報告書を公表することに同意した。",
    "ko": "위원회는 연말까지 보고서를 발표하기로 합의했다.",
    "hi": "समिति ने सहमति व्यक्त की कि रिपोर्ट वर्ष के अंत से पहले प्रकाशित होनी चाहिए।",
    "el": "Η επιτροπή συμφώνησε ότι η έκθεση πρέπει να δημοσιευθεί πριν από το τέλος του έτους.",
}


def batch(samples: list[Any], errors: dict[int, Any] | None = None) -> pa.Table:
    data = [s if s is None or isinstance(s, bytes) else json.dumps(s).encode() for s in samples]
    failed = [(errors or {}).get(row) for row in range(len(samples))]
    return pa.table(
        {"bytes": pa.array(data, pa.large_binary()), "error": pa.array(failed, ERROR_TYPE)}
    )


def languages(*texts: str) -> list[tuple[str, float]]:
    rows = Language()(batch([{"text": text} for text in texts])).to_pylist()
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
    rows = Language()(batch([{"messages": messages}, long_text]))
    assert rows["language"].to_pylist() == ["fr", "de"]


def test_rows_depend_on_nothing_but_their_text() -> None:
    texts = [*SENTENCES.values()] * 20
    operator = Language()
    # There are 14 distinct sentences.
    alone = [operator(batch([{"text": text}])).to_pylist()[0] for text in texts[:14]] * 20
    together = operator(batch([{"text": text} for text in texts])).to_pylist()
    assert [row["language_score"] for row in together] == [row["language_score"] for row in alone]

    # Threads that share the operator give the same rows.
    with ThreadPoolExecutor(4) as pool:
        tables = pool.map(operator, [batch([{"text": text}]) for text in texts])
        assert [table.to_pylist()[0] for table in tables] == alone


def test_an_invalid_row_fails_and_an_earlier_error_is_kept() -> None:
    earlier_error = {"stage": "probe", "type": "empty", "message": "m"}

    # Row 0 is invalid JSON, row 1 is valid, and row 2 has the earlier error.
    rows = Language()(batch([b"{", {"text": "Guten Tag."}, None], {2: earlier_error})).to_pylist()
    assert rows[0]["error"]["stage"] == "language"
    assert rows[1]["error"] is None
    assert rows[2]["error"] == earlier_error
    assert [row["language"] is None for row in rows] == [True, False, True]

    # An empty batch still gets the declared columns.
    empty = Language()(batch([]))
    assert len(empty) == 0
    assert all(empty.schema.field(f.name).type == f.type for f in Language.writes)


def test_the_model_is_not_pickled_and_its_version_is_in_the_identity(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    operator = Language()
    operator(batch([{"text": "a"}]))

    # The call has loaded the model, which would not fit into 500 bytes.
    assert len(pickle.dumps(operator)) < 500
    assert pickle.loads(pickle.dumps(operator)) == operator

    # Another version of the installed package changes the identity.
    old_identity = operator.identity
    monkeypatch.setattr("importlib.metadata.version", lambda name: "9.9")
    assert operator.identity != old_identity
