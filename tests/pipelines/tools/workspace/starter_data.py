"""Write a video and an edit that the starters keep."""

import json
from pathlib import Path

import av
import numpy as np
from PIL import Image


def _draw(photos: Path, left: int | None) -> Image.Image:
    """Return a landscape of 456 x 256 pixels, with a face at the position ``left``."""
    scene = Image.open(photos / "china.jpg").resize((456, 256))
    if left is not None:
        face = Image.open(photos / "astronaut.png").crop((130, 30, 330, 230)).resize((110, 110))
        scene.paste(face, (left, 70))
    return scene


def write_event(photos: Path, path: Path) -> None:
    """Write a video of 4 s, in whose third second a face crosses the frame."""
    with av.open(str(path), "w") as file:
        stream = file.add_stream("libx264", rate=10, width=456, height=256)
        for number in range(40):
            left = round(30 + 280 * np.clip(number / 10 - 2, 0, 1))
            file.mux(stream.encode(av.VideoFrame.from_image(_draw(photos, left))))
        file.mux(stream.encode())


def write_edit(photos: Path, folder: Path) -> None:
    """Write a table with one edit that adds a face to a landscape."""
    _draw(photos, None).save(folder / "before.png")
    _draw(photos, 170).save(folder / "after.png")
    row = {"input_images": ["before.png"], "output_image": "after.png"}
    row["instruction"] = "Add a portrait of a smiling woman"
    (folder / "edits.jsonl").write_text(json.dumps(row))
