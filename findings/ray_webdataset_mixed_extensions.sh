#!/usr/bin/env bash
# Ray 2.61.0: read_webdataset fails for a shard in which some images are .jpg and others are .png.
#
# Each extension becomes a column, and pandas fills the gaps with NaN. Ray then tries to make tensors
# of the decoded images, and fails at that float.
#
# Observed:
#   .jpg and .jpg                 2 rows
#   .jpg and .png                 ValueError: Tried to cast column ... to the TensorArray
#   .jpg and .png, decoder=None   2 rows
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check 'ray[data]==2.61.0' pillow

cd "$folder"
venv/bin/python - <<'PYTHON' 2>log || { tail log; exit 1; }
import os
import tarfile

import ray
from PIL import Image


def read(*names: str, **options: object) -> object:
    with tarfile.open("shard.tar", "w") as tar:
        for name in names:
            Image.new("RGB", (8, 8), "red").save(name)
            tar.add(name)
    try:
        return len(ray.data.read_webdataset(os.path.abspath("shard.tar"), **options).take_all())
    except ValueError as error:
        return "no tensor" if "Tried to cast column" in str(error) else str(error)


ray.init(address="local", num_cpus=1, include_dashboard=False, log_to_driver=False)
observed = {
    "one extension": read("0.jpg", "1.jpg"),
    "two": read("0.jpg", "1.png"),
    "two, without the decoder": read("0.jpg", "1.png", decoder=None),
}
print(ray.__version__, observed)
assert observed == {
    "one extension": 2,
    "two": "no tensor",
    "two, without the decoder": 2,
}, "the behaviour has changed"
PYTHON
