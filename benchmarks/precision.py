"""What a GPU's lower precision changes, with the published weights. A CPU suffices.

    python -m benchmarks.precision codes PHOTOS [--count 24] [--level 256]
    python -m benchmarks.precision decisions PHOTOS [--count 400]
    python -m benchmarks.precision frames VIDEOS [--every-s 0.5]

Convolutions and matrix products get rounded inputs, add up in fp32, and round their result, as
tensor cores do. Most CPUs would otherwise take minutes for one image in bf16.
"""

import argparse
import math
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pandas as pd
import torch
import torch.nn.functional as F
import yaml

import nextscale
from benchmarks.web_scale.shards import web_images, write_shards
from nextscale.infra.image.pixels import decode, resize_crop
from nextscale.infra.intervals import estimate_mean
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.operators.video.flow import optical_flow
from nextscale.pipelines.engine import session
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.tokenize_offline import codes
from nextscale.tokenize_offline.correction import Correction
from nextscale.tokenize_offline.metrics import mse, psnr_db
from nextscale.tokenize_offline.tokenizers.latent import Latent


@contextmanager
def emulate_tensor_cores() -> Iterator[None]:
    def in_fp32(function: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
        def call(*arguments: Any, **options: Any) -> torch.Tensor:
            widened = [x.float() if isinstance(x, torch.Tensor) else x for x in arguments]
            return function(*widened, **options).to(arguments[0].dtype)

        return call

    with ExitStack() as patches:
        for name in ("conv2d", "linear", "scaled_dot_product_attention"):
            patches.enter_context(patch.object(F, name, in_fp32(getattr(F, name))))
        yield


def compare_codes(photos: Path, count: int, level: int) -> None:
    """Print the PSNR of images from the codes of the encoder in fp32 and in bf16."""
    network = Latent().load(torch.device("cpu"))
    rows = []
    for path in sorted(photos.glob("*.jpg"))[:count]:
        rgb = decode(path.read_bytes(), level).rgb
        schedule = PAPER.nearest(*rgb.shape[:2], level)
        rgb, _ = resize_crop(rgb, *PAPER.image_size(schedule))
        decibels = []
        for precision in ("fp32", "bf16"):
            encoded = codes.extract(network, [rgb], [""], schedule, Correction(0), 1, precision)
            [image] = codes.decode(network, encoded.target_codes, schedule)
            decibels.append(psnr_db(mse(rgb, image)))
        rows.append(decibels)

    exact, rounded = np.array(rows).T
    change = estimate_mean(rounded - exact)
    print(
        f"{len(rows)} images: {exact.mean():.2f} dB in fp32, {rounded.mean():.2f} in bf16, "
        f"a change of {change.low:.3f} to {change.high:.3f}, "
        f"the largest loss {max(exact - rounded):.2f}"
    )


def _read_recipe(name: str, source: dict[str, str]) -> dict[str, Any]:
    path = Path(nextscale.__path__[0], f"pipelines/{name}.yaml")
    recipe = yaml.safe_load(path.read_text(encoding="utf-8"))
    for section in ("duplicates", "hold_out", "tokenize", "pack", "train"):
        del recipe[section]
    return recipe | {"sources": [{"name": "media", **source}]}


def _query(recipe: dict[str, Any], query: str) -> pd.DataFrame:
    """Run a recipe in a new workspace, and return the result of a query."""
    with tempfile.TemporaryDirectory() as workspace:
        dataset = nextscale.open(build_recipe(recipe | {"workspace": workspace}))
        dataset.curate()
        return dataset.sql(query)


def compare_decisions(photos: Path, count: int) -> None:
    """Print how many decisions of the paper's recipe change if SigLIP 2 runs in bf16."""
    with tempfile.TemporaryDirectory() as folder:
        write_shards(Path(folder, "tars"), count, web_images(photos))
        recipe = _read_recipe("images", {"kind": "webdataset", "path": f"{folder}/tars"})
        del recipe["captions"]
        # The images are windows of a few photographs, so most of them are duplicates.
        rules = [rule for rule in recipe["decide"]["rules"] if "duplicate" not in rule["keep"]]
        recipe["decide"] = {"rules": rules}
        results = []
        for precision in ("fp32", "bf16"):
            recipe["encoder"]["precision"] = precision
            results.append(_query(recipe, "SELECT status, topic FROM results ORDER BY key"))

    exact, rounded = results
    num_changed = (exact.fillna("") != rounded.fillna("")).sum()
    print(
        f"{count} images, {(exact['status'] == 'kept').sum()} kept: {num_changed['status']} other "
        f"decisions, {num_changed['topic']} other topics"
    )


def compare_frames(videos: Path, every_s: float) -> None:
    """Print how many frames the paper's recipe chooses differently if RAFT runs in fp16."""
    recipe = _read_recipe("videos", {"kind": "folder", "path": str(videos)})
    del recipe["encoder"], recipe["transitions"]
    recipe |= {"clips": {"shots": {"max_clip_s": 10}}, "scores": [], "decide": {"rules": []}}
    recipe["frames"] |= {"every_s": every_s, "dis_first": False}
    recipe["documents"]["level"] = 128
    query = "SELECT unnest(candidates, max_depth := 2) FROM (FROM frames ORDER BY sample_id)"
    exact = _query(recipe, query)
    with patch.dict(optical_flow._DTYPES, fp32="float16"):  # A CPU always uses this entry.
        rounded = _query(recipe, query)

    num_classes = (exact["class"].fillna("") != rounded["class"].fillna("")).sum()
    num_replaced = (exact["kept"] & ~rounded["kept"]).sum()
    num_added = (~exact["kept"] & rounded["kept"]).sum()
    print(
        f"{len(exact)} candidates, {exact['kept'].sum()} kept: {num_replaced} no longer kept, "
        f"{num_added} newly kept, {num_classes} other classes"
    )


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("what", choices=("codes", "decisions", "frames"))
    parser.add_argument("folder", type=Path)
    parser.add_argument("--count", type=int)
    parser.add_argument("--level", type=int, default=256)
    parser.add_argument("--every-s", type=float, default=0.5)
    options = parser.parse_args()

    session.MIN_SECONDS = math.inf  # Ray's workers would not have the emulation.
    with emulate_tensor_cores():
        if options.what == "codes":
            compare_codes(options.folder, options.count or 24, options.level)
        elif options.what == "decisions":
            compare_decisions(options.folder, options.count or 400)
        else:
            compare_frames(options.folder, options.every_s)


if __name__ == "__main__":
    main()
