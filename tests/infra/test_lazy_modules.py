"""Modules that are imported when they are first used."""

import os
import subprocess
import sys

CODE = """
import pickle, sys
from nextscale.infra.lazy_modules import cv2

assert "cv2" not in sys.modules
assert cv2.getNumThreads() == 3  # The environment variable sets this number.
import cv2 as module
assert cv2.resize is module.resize
assert pickle.loads(pickle.dumps(cv2)) is module
"""


def test_modules_are_imported_when_they_are_used() -> None:
    # `CODE` has the assertions. It needs a new process, in which OpenCV is not imported yet.
    subprocess.run(
        [sys.executable, "-c", CODE], check=True, env=os.environ | {"OPENCV_FOR_THREADS_NUM": "3"}
    )
