"""Near-duplicates of texts: time and quality, next to datatrove with its defaults.

    python -m venv peer && peer/bin/pip install "datatrove[io,processing]==0.10.1" spacy orjson
    python tests/benchmarks/near_text.py [peer/bin/python]

Half of the generated texts have three versions, in which 1, 2 and 4% of the words are replaced.
`missed` copies remain although a similar text remains. `wrong` copies are removed although no
similar text remains. Similar means an exact Jaccard similarity of at least 0.8.
"""

import json
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.benchmarks.peers import texts
from tests.operators.text.test_minhash import ngrams

FAMILIES = 800

PROGRAM = Path(__file__).parent / "peers/program.py"


def write_texts(path: Path) -> list[list[list[str]]]:
    """Write a line per text, and return the words of the versions of each text."""
    draw = random.Random(7)
    vocabulary = ["".join(draw.choices("etaoinshrdlu", k=draw.randint(2, 9))) for _ in range(20000)]
    families = []
    for number in range(FAMILIES):
        words = draw.choices(vocabulary, k=draw.choice([100, 400, 1000]))
        rates = (0, 0.01, 0.02, 0.04) if number % 2 else (0,)
        families.append(
            [[draw.choice(vocabulary) if draw.random() < r else w for w in words] for r in rates]
        )
    texts = [" ".join(words) for family in families for words in family]
    lines = [json.dumps({"text": text, "id": str(i)}) + "\n" for i, text in enumerate(texts)]
    path.write_text("".join(lines))
    return families


def measure(folder: Path) -> tuple[set[int], float]:
    """Return the rows that are copies, and the CPU seconds."""
    texts.nextscale_duplicates(str(folder))  # compiles
    started = time.process_time()
    copies = texts.find_copies(str(folder))[1]
    return copies, time.process_time() - started


def measure_datatrove(python: str, folder: Path) -> tuple[set[int], float]:
    command = [python, PROGRAM, "texts", "datatrove_duplicates", folder]
    done = subprocess.run(command, check=True, capture_output=True, text=True, input="")
    lines = Path(f"{folder}-datatrove/kept/kept.jsonl").read_text().splitlines()
    num_rows = len((folder / "texts.jsonl").read_text().splitlines())
    kept = {int(json.loads(line)["id"]) for line in lines}
    return set(range(num_rows)) - kept, json.loads(done.stdout.splitlines()[-1])["cpu_s"]


def report(name: str, families: list[list[list[str]]], copies: set[int], seconds: float) -> None:
    row, num_missed, num_wrong = 0, 0, 0
    for family in families:
        grams = [ngrams(words) for words in family]
        kept = [i for i in range(len(family)) if row + i not in copies]
        for i, own in enumerate(grams):
            others = [grams[j] for j in kept if j < i or (j != i and i not in kept)]
            is_similar = any(len(own & other) >= 0.8 * len(own | other) for other in others)
            num_missed += i in kept and is_similar
            num_wrong += i not in kept and not is_similar
        row += len(family)
    print(
        f"{name:<10} {row / seconds:8,.0f} texts per CPU second, {len(copies):,} copies, "
        f"{num_missed} missed, {num_wrong} wrong"
    )


def main() -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name, "texts")
        folder.mkdir()
        families = write_texts(folder / "texts.jsonl")
        report("nextscale", families, *measure(folder))
        for python in sys.argv[1:]:
            report("datatrove", families, *measure_datatrove(python, folder))


if __name__ == "__main__":
    main()
