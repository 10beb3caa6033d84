"""The DAG from texts, instructions and chats to packs (paper, 5.5)."""

from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.deduplicate import deduplicate
from nextscale.pipelines.stages.extract_codes.extract_codes import extract_codes
from nextscale.pipelines.stages.filter_and_resample import filter_and_resample
from nextscale.pipelines.stages.index_sources.index_sources import index_sources
from nextscale.pipelines.stages.pack.pack import pack
from nextscale.pipelines.stages.score.score import score
from nextscale.pipelines.texts.build_documents import build_documents
from nextscale.pipelines.texts.recipe import TextRecipe


def build(run: Run[TextRecipe]) -> None:
    """Run the stages. Each writes Parquet tables, and only computes their outdated rows."""
    # Ray Data, on CPUs: one row for each text or chat.
    samples = index_sources(run)
    # Ray Data, on CPUs: length, repetition, language and MinHash signatures.
    scores = score(run, samples)
    # Ray Data, on CPUs: identical and similar texts.
    scores = deduplicate(run, scores)
    # DuckDB: the recipe's rules, then resampling.
    kept = filter_and_resample(run, scores)
    # Ray Data, on CPUs: each text or chat becomes a document.
    documents = build_documents(run, kept)
    # Ray Data, on CPUs: text tokens.
    tokens = extract_codes(run, documents)
    # Ray tasks, on CPUs: WebDataset shards of packs that are balanced by FLOPs.
    pack(run, documents, tokens)
