"""Images from Ray's own reader to FLOPs-balanced packs, without a recipe.

python examples/ray_data_images.py my/photos workspace http://localhost:8000/v1 MODEL
"""

import sys

import ray
from ray.data.expressions import col

import nextscale

folder, workspace, url, model = sys.argv[1:]
server = {"engine": "openai", "base_url": url, "model": model}
siglip2 = "google/siglip2-base-patch16-224"
codes = nextscale.ExtractCodes(tokenizer="latent", level=256, rate=0.6)

ds = ray.data.read_binary_files(folder, include_paths=True, file_extensions=["jpg", "png"])
ds = nextscale.add_ids(ds, key="path")
ds = nextscale.score_images(ds, ["aesthetics", "topics"], encoder=siglip2)
ds = ds.filter(expr=(col("aesthetic") > 3.9) | col("error").is_not_null())  # Errors are counted.
ds = nextscale.resample(ds, {})
ds = nextscale.recaption_images(ds, server, encoder=siglip2)
ds = nextscale.build_image_documents(ds, codes)
ds = nextscale.extract_codes(ds, codes)  # With `num_gpus=1`, actors run the autoencoder.
print(nextscale.write_packs(ds, workspace, codes))
