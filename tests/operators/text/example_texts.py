"""Sentences in many languages, batches of texts, and reference n-grams."""

import json
from typing import Any

import pyarrow as pa

from nextscale.infra.schema import ERROR_TYPE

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


def text_batch(samples: list[Any], errors: dict[int, Any] | None = None) -> pa.Table:
    data = [s if s is None or isinstance(s, bytes) else json.dumps(s).encode() for s in samples]
    failed = [(errors or {}).get(row) for row in range(len(samples))]
    return pa.table(
        {"bytes": pa.array(data, pa.large_binary()), "error": pa.array(failed, ERROR_TYPE)}
    )


def ngrams(words: list[str]) -> set[tuple[str, ...]]:
    return {tuple(words[i : i + 5]) for i in range(max(1, len(words) - 4))}
