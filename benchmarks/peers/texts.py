"""Filter texts by the rules of Gopher, and find near-duplicates by MinHash."""

import json
from collections.abc import Callable
from pathlib import Path

BATCH_ROWS = 256
GOPHER_RULES = """
    num_words BETWEEN 50 AND 100000 AND mean_word_chars BETWEEN 3 AND 10
    AND symbol_fraction <= 0.1 AND bullet_line_fraction <= 0.9 AND ellipsis_line_fraction <= 0.3
    AND letter_word_fraction >= 0.8 AND stop_words >= 2 AND repeated_line_fraction <= 0.3
    AND repeated_line_char_fraction <= 0.2 AND top_2gram_fraction <= 0.2
    AND top_3gram_fraction <= 0.18 AND top_4gram_fraction <= 0.16
    AND repeated_5gram_fraction <= 0.15 AND repeated_10gram_fraction <= 0.1
"""
Work = Callable[[], dict[str, int]]


def write_data(folder: Path, scale: float, num_texts: int = 2_000) -> int:
    """Write pages of sentences from Python's reference, on which all tools should agree.

    Of ten pages, one is too short, one repeats a line, and two are near-copies of other pages.
    """
    from benchmarks.breadth.measure import draw_text

    def draw_page(number: int) -> str:
        # No sentence may repeat, because only some tools count its first occurrence as repeated.
        sentences = draw_text(number, 30).replace(". ", ".\n").splitlines()
        return "\n".join(" ".join(sentences[start : start + 6]) for start in range(0, 30, 6))

    count = max(10, round(num_texts * scale))
    with open(folder / "texts.jsonl", "w", encoding="utf-8") as file:
        for number in range(count):
            text = draw_page(number)
            if number % 5 == 4:
                text = draw_page(number - 1).partition(" ")[2]
            elif number % 10 == 0:
                text = draw_text(number, 2)[:200]
            elif number % 10 == 1:
                text += f"\n{draw_text(number, 1)}" * 20
            file.write(json.dumps({"text": text, "id": str(number)}, ensure_ascii=False) + "\n")
    return count


def limit(folder: str) -> Work:
    """Read the lines and parse their JSON."""

    def work() -> dict[str, int]:
        with open(f"{folder}/texts.jsonl", encoding="utf-8") as file:
            return {"kept": sum(bool(json.loads(line)["text"]) for line in file)}

    return work


def _read(folder: str):
    import pyarrow as pa

    from nextscale.infra.schema import ERROR_TYPE

    lines = Path(folder, "texts.jsonl").read_bytes().splitlines()
    rows = pa.table({"bytes": pa.array(lines, pa.large_binary())})
    return rows.append_column("error", pa.nulls(len(rows), ERROR_TYPE))


def nextscale_quality(folder: str) -> Work:
    """All measures of texts, and the rules of Gopher in SQL."""
    import duckdb
    import pyarrow as pa

    from nextscale.operators.text.text_probe import TextProbe

    def work() -> dict[str, int]:
        rows = _read(folder)
        batches = [rows[start : start + BATCH_ROWS] for start in range(0, len(rows), BATCH_ROWS)]
        con = duckdb.connect()
        con.register("scores", pa.concat_tables([TextProbe()(batch) for batch in batches]))
        [(kept,)] = con.execute(f"SELECT count(*) FROM scores WHERE {GOPHER_RULES}").fetchall()
        return {"kept": kept}

    return work


def datatrove_quality(folder: str) -> Work:
    """Its filters for Gopher's rules."""
    from datatrove.executor import LocalPipelineExecutor
    from datatrove.pipeline.filters import GopherQualityFilter, GopherRepetitionFilter
    from datatrove.pipeline.readers import JsonlReader
    from datatrove.pipeline.writers import JsonlWriter

    output = f"{folder}-quality"

    def work() -> dict[str, int]:
        steps = [
            JsonlReader(folder, glob_pattern="texts.jsonl"),
            GopherRepetitionFilter(),
            GopherQualityFilter(),
            JsonlWriter(output, "kept.jsonl", compression=None),
        ]
        logs = f"{output}/logs"
        LocalPipelineExecutor(steps, 1, logging_dir=logs, skip_completed=False).run()
        return {"kept": len(Path(output, "kept.jsonl").read_text().splitlines())}

    return work


def find_copies(folder: str) -> tuple[int, set[int]]:
    """Return the number of texts, and the rows that are near-duplicates of others."""
    import numpy as np
    import pyarrow as pa

    from nextscale.operators.text.minhash import Minhash
    from nextscale.pipelines.decisions.duplicates.buckets import find_linked_sets
    from nextscale.pipelines.decisions.duplicates.groups import form_groups
    from nextscale.pipelines.decisions.duplicates.signatures import NearText, SignatureSearch

    rows, search = _read(folder), SignatureSearch(NearText())
    batches = [rows[start : start + BATCH_ROWS] for start in range(0, len(rows), BATCH_ROWS)]
    keys = pa.concat_tables([Minhash()(batch) for batch in batches])["minhash"]
    entries = search.create_entries(pa.table({"row": range(len(rows)), "key": keys}).drop_null())
    links = search.link(entries)
    linked, linked_sets = find_linked_sets(entries["row"].to_numpy()[links])
    columns = {"key": keys.take(linked), "linked_set": linked_sets, "was_kept": linked < 0}
    columns |= {"row": linked, "sample_id": linked, "is_cut": linked < 0}
    columns |= {"count": np.ones(len(linked), np.int64), "captions": [[0]] * len(linked)}
    groups = form_groups(pa.table(columns), search).to_pylist()
    return len(rows), {row["row"] for row in groups if row["group"] != row["row"]}


def nextscale_duplicates(folder: str) -> Work:
    """MinHash signatures, and the search for similar ones."""
    from nextscale.operators.text.minhash import Minhash

    Minhash()(_read(folder)[:1])  # compiles

    def work() -> dict[str, int]:
        num_rows, copies = find_copies(folder)
        return {"kept": num_rows - len(copies)}

    return work


def datatrove_duplicates(folder: str) -> Work:
    """Its four steps for MinHash, with their defaults."""
    from datatrove.executor import LocalPipelineExecutor
    from datatrove.pipeline import dedup
    from datatrove.pipeline.readers import JsonlReader
    from datatrove.pipeline.writers import JsonlWriter
    from datatrove.utils.typeshelper import Languages

    output, config = f"{folder}-datatrove", dedup.minhash.MinhashConfig()
    reader = JsonlReader(folder, glob_pattern="texts.jsonl")
    signature = dedup.MinhashDedupSignature(f"{output}/a", config, language=Languages.english)
    writer = JsonlWriter(f"{output}/kept", "kept.jsonl", compression=None)
    steps = [
        [reader, signature],
        [dedup.MinhashDedupBuckets(f"{output}/a", f"{output}/b", config=config)],
        [dedup.MinhashDedupCluster(f"{output}/b", f"{output}/c", config=config)],
        [reader, dedup.MinhashDedupFilter(f"{output}/c"), writer],
    ]

    def work() -> dict[str, int]:
        for number, step in enumerate(steps):
            tasks, logs = config.num_buckets if number == 1 else 1, f"{output}/log{number}"
            executor = LocalPipelineExecutor(step, tasks, 1, logging_dir=logs, skip_completed=False)
            executor.run()
        return {"kept": len(Path(output, "kept/kept.jsonl").read_text().splitlines())}

    return work
