"""The DAG from conversations about images to packs (paper, 5.1 and 4)."""

from nextscale.pipelines.conversations.recipe import ConversationRecipe
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.deduplicate import deduplicate
from nextscale.pipelines.stages.extract_codes.extract_codes import extract_codes
from nextscale.pipelines.stages.filter_and_resample import filter_and_resample
from nextscale.pipelines.stages.index_sources.index_sources import index_sources
from nextscale.pipelines.stages.pack.pack import pack
from nextscale.pipelines.web.build_documents import build_documents
from nextscale.pipelines.web.score import score


def build(run: Run[ConversationRecipe]) -> None:
    """Run the stages. Each writes Parquet tables, and only computes their outdated rows."""
    # Ray Data, on CPUs: one row for each conversation.
    samples = index_sources(run)
    # Ray Data: the messages and each image are measured on CPUs. Models use GPUs.
    scores = score(run, samples)
    # Ray Data, on CPUs: conversations with identical texts and images.
    scores = deduplicate(run, scores)
    # DuckDB: the recipe's rules, then resampling.
    kept = filter_and_resample(run, scores)
    # Ray Data, on CPUs: the messages with their images. Only the answers have a loss.
    documents = build_documents(run, kept)
    # Ray Data, on GPUs: multi-scale indices with self-correction targets, and text tokens.
    tokens = extract_codes(run, documents)
    # Ray tasks, on CPUs: WebDataset shards of packs that are balanced by FLOPs.
    pack(run, documents, tokens)
