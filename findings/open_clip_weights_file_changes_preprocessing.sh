#!/usr/bin/env bash
# open_clip 4.3.0: SigLIP gets the preprocessing of OpenAI's CLIP if its weights come from a file.
#
# The normalisation and the way of resizing belong to a published tag, not to the architecture. If
# the same weights are downloaded first and `pretrained` is their path, as on clusters without the
# internet, images are cropped instead of squeezed, and normalised with other constants. There is no
# warning. The arguments `image_mean`, `image_std` and `image_resize_mode` avoid it.
#
# Observed, for ViT-B-16-SigLIP:
#                  mean of red   std of red   resize_mode
#   tag `webli`    0.5           0.5          squash
#   a file         0.481         0.269        shortest
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check \
  open_clip_torch==4.3.0 torch==2.14.1

"$folder/venv/bin/python" -W ignore - "$folder/weights.pt" <<'PYTHON'
import sys

import open_clip
import torch
from PIL import Image

name, path = "ViT-B-16-SigLIP", sys.argv[1]
torch.save(open_clip.create_model(name).state_dict(), path)  # the values do not matter
model, preprocess = open_clip.create_model_from_pretrained(name, path)
used = open_clip.get_model_preprocess_cfg(model)
published = open_clip.get_pretrained_cfg(name, "webli")
for label, config in (("tag", published), ("file", used)):
    print(label, config["mean"][0], config["std"][0], config["resize_mode"])
white = preprocess(Image.new("RGB", (300, 200), "white")).max().item()
print(f"white becomes {white:.2f}; the model was trained with values up to 1")
assert (published["std"][0], published["resize_mode"]) == (0.5, "squash")
assert used["resize_mode"] == "shortest" and white > 2, "the behaviour has changed"
PYTHON
