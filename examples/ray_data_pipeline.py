"""Use operators of nextscale in your own Ray Data pipeline, without a recipe or a workspace.

python examples/ray_data_pipeline.py my/photos scores
"""

import sys

import ray
from ray.data.expressions import col

import nextscale

folder, output = sys.argv[1:]
files = ray.data.read_binary_files(folder, include_paths=True, file_extensions=["jpg", "png"])
scored = nextscale.score_images(files, ["clarity", "aesthetics", "topics"])
sharp = scored.filter(expr=col("clarity") > 0.5)
sharp.select_columns(["path", "width", "height", "aesthetic", "topic"]).write_parquet(output)
