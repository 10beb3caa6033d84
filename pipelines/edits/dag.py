"""The DAG from edited images and their instructions to packs (paper, 5.3 and 4)."""

from nextscale.pipelines.edits.build_documents import build_documents
from nextscale.pipelines.edits.recipe import PairRecipe
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.deduplicate import deduplicate
from nextscale.pipelines.stages.extract_codes.extract_codes import extract_codes
from nextscale.pipelines.stages.filter_and_resample import filter_and_resample
from nextscale.pipelines.stages.index_sources.index_sources import index_sources
from nextscale.pipelines.stages.pack.pack import pack
from nextscale.pipelines.stages.score.score import score


def build(run: Run[PairRecipe]) -> None:
    """Run the stages. Each writes Parquet tables, and only computes their outdated rows."""
    # Ray Data, on CPUs: one row for each edit, with its input images and its output.
    samples = index_sources(run)
    # Ray Data: changes and alignment on CPUs, then SigLIP 2 on GPUs, and a VLM as judge.
    scores = score(run, samples)
    # Ray Data, on CPUs: edits with the same inputs, instruction and output.
    scores = deduplicate(run, scores)
    # DuckDB: the recipe's rules, then resampling by the category of the edit.
    kept = filter_and_resample(run, scores)
    # Ray Data, on CPUs: the images are aligned, and the turns of a session form one document.
    documents = build_documents(run, kept)
    # Ray Data, on GPUs: multi-scale indices with self-correction targets, and text tokens.
    tokens = extract_codes(run, documents)
    # Ray tasks, on CPUs: WebDataset shards of packs that are balanced by FLOPs.
    pack(run, documents, tokens)
