#!/usr/bin/env bash
# data-juicer 1.6.1 takes different sentences for repeated ones, if they have the same number of
# words, in Russian, Arabic, Korean and all other languages without Latin or Chinese letters.
#
# `remove_repeat_sentences_mapper` ignores special characters when it compares sentences. According
# to the documentation, letters are not special. However, it only keeps a to z and Chinese
# characters, so that only the spaces between the words of other languages remain. Two spaces are
# equal to two spaces. There is no error, and long texts lose most of their sentences.
# `ignore_special_character=False` avoids it.
#
# Observed, for four different sentences with three words ("The sun rises. The wind blows." …):
#   English, Chinese            all four
#   Russian, Arabic, Korean     only the first one
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check \
  aiohttp==3.14.5 datasets==5.2.0 jsonargparse==4.55.0 py-data-juicer==1.6.1 ray==2.61.0 torch==2.13.0

"$folder/venv/bin/python" - <<'PYTHON'
from data_juicer.ops.mapper import RemoveRepeatSentencesMapper

TEXTS = {
    "English": "The sun rises. The wind blows. The river flows. The children play.",
    "Chinese": "太阳升起。风在吹。河水流动。孩子们在玩。",
    "Russian": "Солнце встаёт рано. Ветер дует слабо. Река течёт быстро. Дети играют дома.",
    "Arabic": "تشرق الشمس مبكرا. تهب الرياح بهدوء. يجري النهر بسرعة. يلعب الأطفال هنا.",
    "Korean": "해가 일찍 뜬다. 바람이 약하게 분다. 강이 빠르게 흐른다. 아이들이 집에서 논다.",
}

for language, text in TEXTS.items():
    (result,) = RemoveRepeatSentencesMapper().process_batched({"text": [text]})["text"]
    print(f"{language}: {result}")
    is_complete = language in ("English", "Chinese")
    expected = text if is_complete else text.split(".")[0] + "."
    assert result == expected, "the behaviour has changed"
    (result,) = RemoveRepeatSentencesMapper(ignore_special_character=False).process_batched(
        {"text": [text]}
    )["text"]
    assert result == text
PYTHON
