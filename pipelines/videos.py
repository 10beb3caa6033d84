"""The DAG from raw videos to packs (paper, 5.4 and 4). videos.yaml has the paper's settings."""

from nextscale.pipelines.recipes.videos import VideoRecipe
from nextscale.pipelines.stages.build_documents.clips import build_documents
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.deduplicate import deduplicate
from nextscale.pipelines.stages.extract_codes.extract_codes import extract_codes
from nextscale.pipelines.stages.filter_and_resample import filter_and_resample
from nextscale.pipelines.stages.index_sources.index_sources import index_sources
from nextscale.pipelines.stages.pack.pack import pack
from nextscale.pipelines.stages.recaption.clips import recaption
from nextscale.pipelines.stages.score.score import score
from nextscale.pipelines.stages.select_frames import select_frames
from nextscale.pipelines.stages.split_into_clips.split_into_clips import split_into_clips


def build(run: Run[VideoRecipe]) -> None:
    """Run the stages. Each writes Parquet tables, and only computes their outdated rows."""
    # Ray Data, on CPUs: one row for each video in folders, tars or tables.
    videos = index_sources(run)
    # Ray Data, on CPUs: each shot becomes a clip.
    clips = split_into_clips(run, videos)
    # Ray Data: clarity and motion on CPUs, then the aesthetic score and SigLIP 2's topics on GPUs.
    scores = score(run, clips)
    # Ray Data, on CPUs: copies of clips.
    scores = deduplicate(run, scores)
    # DuckDB: aesthetic and SigLIP filtering by the recipe's rules, then topic resampling.
    kept = filter_and_resample(run, scores)
    # Ray Data, on GPUs: motion-adaptive frame selection by RAFT's optical flow.
    frames = select_frames(run, kept)
    # Ray actors ask a VLM about each clip and its transitions, and Ray Data checks the texts.
    captions = recaption(run, frames)
    # Ray Data, on CPUs: frames and texts are interleaved.
    documents = build_documents(run, captions)
    # Ray Data, on GPUs: multi-scale indices with self-correction targets, and text tokens.
    tokens = extract_codes(run, documents)
    # Ray tasks, on CPUs: WebDataset shards of packs that are balanced by FLOPs.
    pack(run, documents, tokens)
