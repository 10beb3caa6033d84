#!/usr/bin/env bash
# The text detector of rapidocr 3.10.0 sorts its boxes into reading order, but leaves their scores
# in the order in which it has found them.
#
# `boxes[i]` and `scores[i]` of its result therefore describe different lines. A filter on the
# scores keeps the wrong boxes. We expected two parallel lists. The threshold `box_thresh` applies
# before the sorting, so it shows which box really has the highest score.
#
# Observed:
#   scores as returned: {'upper': 0.81, 'lower': 0.77}
#   with box_thresh between them: {'lower': 0.81}
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check \
  onnxruntime==1.32.0 pillow==13.0.0 rapidocr==3.10.0

"$folder/venv/bin/python" - <<'PYTHON'
import numpy as np
from PIL import Image, ImageDraw, ImageFont
from rapidocr import RapidOCR

image = Image.new("RGB", (640, 320), "white")
draw = ImageDraw.Draw(image)
draw.text((40, 40), "A large and black line", "black", ImageFont.load_default(44))
draw.text((40, 240), "a faint one", "silver", ImageFont.load_default(16))


def detect(threshold):
    settings = {"Global.log_level": "critical", "Det.box_thresh": threshold}
    result = RapidOCR(params=settings)(np.asarray(image), use_cls=False, use_rec=False)
    names = ["upper" if box[0, 1] < 160 else "lower" for box in result.boxes]
    return dict(zip(names, (round(float(score), 2) for score in result.scores)))


both = detect(0.3)
print("scores as returned:", both)
best = detect(sum(both.values()) / 2)
print("with box_thresh between them:", best)
[(name, score)] = best.items()
assert both[name] == min(both.values()) < score, "the scores now belong to their boxes"
PYTHON
