"""Clips from Ray's own reader to packs of interleaved documents, without a recipe.

python examples/ray_data_videos.py clips.csv workspace http://localhost:8000/v1 MODEL

The table has the columns `path` and `caption`, and optionally `start_s` and `end_s`.
"""

import sys

import ray

import nextscale

table, workspace, url, model = sys.argv[1:]
siglip2 = "google/siglip2-base-patch16-224"
codes = nextscale.ExtractCodes(tokenizer="latent", level=256, rate=0.6)

# Each block becomes a task, so a table needs more blocks than its size suggests.
ds = ray.data.read_csv(table).repartition(target_num_rows_per_block=64)
ds = nextscale.add_ids(ds, key="path")  # Several clips of one video need another key.
ds = nextscale.score_clips(ds, ["clarity", "moving_area"])
ds = nextscale.filter_rows(ds, "clarity > 0.3 AND moving_fraction > 0.003")
ds = nextscale.select_frames(ds, codes, every_s=0.5)  # With `num_gpus=1`, actors run RAFT.
ds = nextscale.recaption_clips(ds, engine="openai", base_url=url, model=model, encoder=siglip2)
ds = nextscale.build_clip_documents(ds)
ds = nextscale.extract_codes(ds, codes)
print(nextscale.write_packs(ds, workspace, codes, split_at_images=True))
