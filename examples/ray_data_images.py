"""Images from Ray's own reader to FLOPs-balanced packs, without a recipe.

python examples/ray_data_images.py my/photos workspace http://localhost:8000/v1 MODEL
"""

import sys

import ray

import nextscale

folder, workspace, url, model = sys.argv[1:]
siglip2 = "google/siglip2-base-patch16-224"
codes = nextscale.ExtractCodes(tokenizer="latent", level=256, rate=0.6)

ds = ray.data.read_binary_files(folder, include_paths=True, file_extensions=["jpg", "png"])
ds = nextscale.add_ids(ds)
ds = nextscale.score_images(ds, ["aesthetics", "topics"], encoder=siglip2)
ds = nextscale.filter_rows(ds, "aesthetic > 3.9")
ds = nextscale.resample(ds, level=256)
ds = nextscale.recaption_images(ds, engine="openai", base_url=url, model=model, encoder=siglip2)
ds = nextscale.build_image_documents(ds, codes)
ds = nextscale.extract_codes(ds, codes)  # With `num_gpus=1`, actors run the autoencoder.
print(nextscale.write_packs(ds, workspace, codes))
