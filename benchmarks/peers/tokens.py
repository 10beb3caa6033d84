"""Filter texts by 14 rules of Gopher, and write their tokens in the vocabulary of SmolLM2."""

import json
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchmarks.peers import texts
from benchmarks.peers.on_ray import prepare_recipe, prepare_stages

VOCABULARY = "HuggingFaceTB/SmolLM2-135M-Instruct"
Work = Callable[[], dict[str, int]]


def write_data(folder: Path, scale: float) -> int:
    return texts.write_data(folder, scale, num_texts=20_000)


def limit(folder: str) -> Work:
    """Parse and tokenize all texts."""
    from tokenizers import Tokenizer

    tokenizer = Tokenizer.from_pretrained(VOCABULARY)

    def work() -> dict[str, int]:
        with open(f"{folder}/texts.jsonl", encoding="utf-8") as file:
            pages = (json.loads(line)["text"] for line in file)
            return {"kept": sum(len(tokenizer.encode_batch_fast([page])) for page in pages)}

    return work


def nextscale(folder: str) -> Work:
    """A recipe, which also stores all scores, decisions and documents."""
    tree = {
        "media": "text",
        "sources": [{"name": "texts", "kind": "jsonl", "path": folder}],
        "scores": [{"name": "measures", "operators": ["text_probe"]}],
        "decide": {"rules": [{"name": "gopher", "keep": texts.GOPHER_RULES}]},
        "tokenize": {"operator": {"vocabulary": VOCABULARY}},
    }
    return prepare_recipe(folder, tree, "tokenize")


def curator(folder: str) -> Work:
    """Its reader, its filters with the same thresholds, and its writer for Megatron."""
    from nemo_curator.stages.text.filters import ScoreFilter, heuristic
    from nemo_curator.stages.text.filters.heuristic import repetition
    from nemo_curator.stages.text.io.reader import JsonlReader
    from nemo_curator.stages.text.io.writer.megatron_tokenizer import MegatronTokenizerWriter

    class Writer(MegatronTokenizerWriter):
        def setup(self, *arguments: Any) -> None:
            super().setup(*arguments)
            self.tokenizer.batch_encode_plus = self.tokenizer  # transformers 5 has removed it.

    filters = [
        heuristic.WordCountFilter(),
        heuristic.MeanWordLengthFilter(),
        heuristic.SymbolsToWordsFilter(),
        heuristic.BulletsFilter(),
        heuristic.EllipsisFilter(),
        heuristic.WordsWithoutAlphabetsFilter(),
        heuristic.CommonEnglishWordsFilter(),
        repetition.RepeatedLinesFilter(),
        repetition.RepeatedLinesByCharFilter(),
        *map(repetition.RepeatingTopNGramsFilter, (2, 3, 4), (0.2, 0.18, 0.16), strict=True),
        *map(repetition.RepeatingDuplicateNGramsFilter, (5, 10), (0.15, 0.1), strict=True),
    ]
    writer = Writer(path=f"{folder}-tokens", model_identifier=VOCABULARY, mode="overwrite")

    def count_documents(task: Any) -> int:
        header = Path(task.data[1]).read_bytes()[:26]  # This is the index of Megatron's format.
        return struct.unpack("<9sQBQ", header)[-1]

    stages = [JsonlReader(folder), *map(ScoreFilter, filters), writer]
    return prepare_stages(stages, count_documents)
