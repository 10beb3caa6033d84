#!/usr/bin/env bash
# The text detector of rapidocr 3.10.0 has about 256,000 denormal weights, which make it about three
# times as slow in ONNX Runtime 1.32.0 on an Intel Xeon.
#
# Denormal float32 numbers are those below 1.2e-38, and Intel processors multiply them slowly.
# Setting them to zero in `PP-OCRv6_det_small.onnx` gives the same output. The time depends on the
# processor, so the script prints it without checking it.
#
# The session option `session.set_denormal_as_zero` is a poor substitute. On the calling thread, it
# only takes effect if the first session of the process has it. It then also changes the results of
# NumPy and of later sessions in that thread (on x86 processors).
#
# Observed:
#   denormal weights: 255,958 of 2,453,416
#   largest difference of the outputs: 0.0
#   CPU time with them: 3.0 times that without them
#   first session, option 1: 1e-40 * 1e30 = 0, NumPy 0
#   second session, option 0: 1e-40 * 1e30 = 0, NumPy 0
#   first session, option 0: 1e-40 * 1e30 = 1e-10, NumPy 1e-10
#   second session, option 1: 1e-40 * 1e30 = 1e-10, NumPy 1e-10
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check \
  numpy==2.4.6 onnx==1.24.0 onnxruntime==1.32.0 pillow==13.0.0
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check --no-deps rapidocr==3.10.0

"$folder/venv/bin/python" - <<'PYTHON'
import time
from importlib.metadata import distribution

import numpy as np
import onnx
import onnxruntime
from PIL import Image, ImageDraw

image = Image.new("RGB", (640, 480), "white")
ImageDraw.Draw(image).text((40, 200), "A line of text to detect", fill="black", font_size=48)
pixels = np.asarray(image, np.float32).transpose(2, 0, 1)[None] / 127.5 - 1


def detect(model):
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(model.SerializeToString(), options)
    seconds = []
    for _ in range(3):
        start = time.process_time()
        (output,) = session.run(None, {session.get_inputs()[0].name: pixels})
        seconds.append(time.process_time() - start)
    return output, min(seconds)


model = onnx.load(distribution("rapidocr").locate_file("rapidocr/models/PP-OCRv6_det_small.onnx"))
shipped, shipped_seconds = detect(model)
denormals = total = 0
for tensor in model.graph.initializer:
    if tensor.data_type == onnx.TensorProto.FLOAT:
        weights = onnx.numpy_helper.to_array(tensor).copy()
        is_denormal = (weights != 0) & (np.abs(weights) < np.finfo(np.float32).smallest_normal)
        denormals += is_denormal.sum()
        total += weights.size
        weights[is_denormal] = 0
        tensor.CopyFrom(onnx.numpy_helper.from_array(weights, tensor.name))
zeroed, zeroed_seconds = detect(model)
print(f"denormal weights: {denormals:,} of {total:,}")
print(f"largest difference of the outputs: {np.abs(shipped - zeroed).max()}")
print(f"CPU time with them: {shipped_seconds / zeroed_seconds:.1f} times that without them")
assert shipped.min() < 0.1 and shipped.max() > 0.9, "the detector should find the text"
assert np.array_equal(shipped, zeroed)
assert 250_000 < denormals < 260_000, "the behaviour has changed"
PYTHON

# Each order of the option's values needs a fresh process.
for order in "1 0" "0 1"; do
  "$folder/venv/bin/python" - "$order" <<'PYTHON'
import platform
import sys

import numpy as np
import onnx.parser
import onnxruntime

model = onnx.parser.parse_model("""
    <ir_version: 10, opset_import: ["": 20]>
    multiply (float[1] x, float[1] y) => (float[1] z) { z = Mul(x, y) }
""")
x, y = np.float32([1e-40]), np.float32([1e30])
assert (x * y).item() > 0
values = sys.argv[1].split()
for name, value in zip(("first", "second"), values):
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    options.add_session_config_entry("session.set_denormal_as_zero", value)
    session = onnxruntime.InferenceSession(model.SerializeToString(), options)
    in_session, in_numpy = session.run(None, {"x": x, "y": y})[0].item(), (x * y).item()
    print(f"{name} session, option {value}: 1e-40 * 1e30 = {in_session:.2g}, NumPy {in_numpy:.2g}")
    if platform.machine() == "x86_64":
        first_has_it = values[0] == "1"
        assert (in_session == 0) == (in_numpy == 0) == first_has_it, "the behaviour has changed"
PYTHON
done
