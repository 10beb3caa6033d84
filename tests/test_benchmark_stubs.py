"""The stubs of the benchmarks leave nothing behind that a real run would read."""

import os
import subprocess
import sys
from pathlib import Path

ENCODE_PROMPTS = """
import sys
from pathlib import Path
import numpy as np
from benchmarks.breadth.store import use_stubs
from nextscale.operators.models.image_features import ImageFeatures

use_stubs(Path(sys.argv[1]))
ImageFeatures.identity = "an encoder"
ImageFeatures._tokenize = lambda _, texts: np.zeros((len(texts), 64), np.int64)
ImageFeatures("org/model").encode_prompts(["a photo"])
"""


def test_the_features_of_stubs_stay_out_of_the_cache_of_the_user(tmp_path):
    (tmp_path / "work").mkdir()
    environment = os.environ | {"HF_ASSETS_CACHE": str(tmp_path / "cache")}
    command = [sys.executable, "-c", ENCODE_PROMPTS, tmp_path / "work"]
    subprocess.run(command, check=True, env=environment, cwd=Path(__file__).parents[1])
    assert len(list((tmp_path / "work").rglob("prompts-*.npy"))) == 1
    assert not (tmp_path / "cache").exists()
