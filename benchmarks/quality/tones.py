"""Compare the image starter's decisions with tones.csv, and with damage that is planted.

The labels `black`, `white` and `grey` mark photographs that are ruined. Those with the labels
`night`, `snow`, `fog` and `high_key` are good, although their tones are unusual. Damage is planted
in the good photographs of images.csv.
"""

from pathlib import Path

import numpy as np
import pandas as pd
from PIL import Image

from benchmarks.quality import images
from benchmarks.quality.checkouts import PublicFile
from benchmarks.quality.results import Result, count
from nextscale.infra.image.pixels import decode

LABELS = Path(__file__).with_suffix(".csv")
RUINED = ("black", "white", "grey")
GOOD = ("night", "snow", "fog", "high_key")
# The ranges of the gain and of the offset, in 8-bit levels.
DAMAGE = {
    "black": ((0.05, 0.15), (0, 0)),
    "white": ((4, 6), (40, 80)),
    "grey": ((0.06, 0.15), (115, 115)),
}


def measure(checkouts: Path, work: Path, split: str) -> list[Result]:
    """Curate the photographs of a split in the folder ``work``, with and without damage."""
    folder = work / "tones"
    images.copy_labelled(LABELS, checkouts, folder, split, prefix="real-")
    plant_damage(checkouts, folder, split)

    dataset = images.create_starter(folder)
    reasons_by_file = images.curate(dataset)

    def list_reasons(prefix: str) -> list[set[str]]:
        return [reasons for name, reasons in reasons_by_file.items() if name.startswith(prefix)]

    def count_kept(name: str, prefix: str, target: str = "") -> Result:
        # The ruined versions of one photograph must not be rejected merely as copies.
        stays = [not reasons - images.COPY_RULES for reasons in list_reasons(prefix)]
        return count(name, stays, target)

    results = [count_kept("planted damage that stays", "planted-", "at most 5%")]
    results += [count_kept(f"real `{label}` that stays", f"real-{label}") for label in RUINED]
    for label in GOOD:
        is_lost = ["ruined_tones" in reasons for reasons in list_reasons(f"real-{label}")]
        results.append(count(f"`{label}` lost as `ruined_tones`", is_lost, "none"))
    return results


def plant_damage(checkouts: Path, folder: Path, split: str) -> None:
    """Write each good photograph of a split with each kind of `DAMAGE`."""
    rng = np.random.default_rng(0)
    labels = pd.read_csv(images.LABELS, dtype=str)
    photographs = labels.query("split == @split and type == 'photo' and label == 'good'")
    for number, row in photographs.iterrows():
        data = PublicFile(checkouts, row.repository, row.commit, row.path).read()
        rgb = decode(data, 512).rgb
        for kind, (gains, offsets) in DAMAGE.items():
            damaged = np.clip(rgb * rng.uniform(*gains) + rng.uniform(*offsets), 0, 255)
            file = folder / f"planted-{kind}-{number}.jpg"
            Image.fromarray(damaged.astype(np.uint8)).save(file, quality=90)
