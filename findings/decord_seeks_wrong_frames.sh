#!/usr/bin/env bash
# decord 0.6.0 and decord2 3.4.0 return other frames than the requested ones after a seek.
#
# Each frame has its number painted on it. In an AVI file with H.264 and a keyframe every 250
# frames, `VideoReader(path)[n]` returns frame n mod 250. In an MP4 file with the defaults of x265,
# some frames are shifted. There is no error, and reading all frames in order is correct.
#
# Observed in both libraries:
#   requested   10, 248, 249, 250, 251, 300, 498, 499, 500, 501, 590
#   h264.avi    10, 248, 249,   0,   1,  50, 248, 249,   0,   1,  90
#   hevc.mp4    10, 252, 253, 254, 255, 300, 501, 502, 503, 504, 590
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
install() { "$folder/venv/bin/pip" install --quiet --disable-pip-version-check "$@"; }
install av==18.1.0 numpy==2.4.6

"$folder/venv/bin/python" - "$folder" <<'PYTHON'
import sys

import av
import numpy as np

FILES = {
    "h264.avi": ("libx264", {"g": "250", "sc_threshold": "0"}),
    "hevc.mp4": ("libx265", {"x265-params": "log-level=none"}),
}
picture = np.random.default_rng(0).integers(0, 255, (8, 20, 3), np.uint8).repeat(16, 0).repeat(16, 1)
for name, (codec, options) in FILES.items():
    with av.open(f"{sys.argv[1]}/{name}", "w") as output:
        video = output.add_stream(codec, rate=25, options=options)
        video.width, video.height, video.pix_fmt = 320, 128, "yuv420p"
        for number in range(600):
            frame = np.roll(picture, number, axis=1)
            frame[:32] = (255 * (number >> np.arange(320) // 32 & 1))[:, None]
            output.mux(video.encode(av.VideoFrame.from_ndarray(frame, format="rgb24")))
        output.mux(video.encode())
PYTHON

for package in decord==0.6.0 decord2==3.4.0; do
  install --no-deps --target "$folder/$package" "$package"
  echo "$package"
  PYTHONPATH="$folder/$package" "$folder/venv/bin/python" - "$folder" <<'PYTHON'
import sys

from decord import VideoReader

INDICES = [10, 248, 249, 250, 251, 300, 498, 499, 500, 501, 590]


def number_of(frame):
    fields = frame.asnumpy()[16, 16::32, 0]
    return sum(1 << bit for bit in range(10) if fields[bit] > 127)


observed = {}
for name in ("h264.avi", "hevc.mp4"):
    path = f"{sys.argv[1]}/{name}"
    reader = VideoReader(path)
    assert [number_of(reader.next()) for _ in range(590)] == list(range(590))
    observed[name] = [number_of(VideoReader(path)[index]) for index in INDICES]
    print(f"  {name}: {INDICES} returns {observed[name]}")
assert observed["h264.avi"] == [index % 250 for index in INDICES], "the behaviour has changed"
assert observed["hevc.mp4"] != INDICES, "the behaviour has changed"
PYTHON
done
