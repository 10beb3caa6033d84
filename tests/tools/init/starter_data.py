"""Write images, videos and an edit for the tests of the starters."""

import json
from functools import cache
from pathlib import Path

import av
import numpy as np
from PIL import Image, ImageOps


@cache
def _load_scene_and_face(photos: Path) -> tuple[Image.Image, Image.Image]:
    scene = Image.open(photos / "china.jpg").resize((456, 256))
    face = Image.open(photos / "astronaut.png").crop((130, 30, 330, 230)).resize((110, 110))
    return scene, face


def _draw(photos: Path, left: int | None) -> Image.Image:
    """Return a landscape of 456 x 256 pixels, with a face at the position ``left``."""
    scene, face = _load_scene_and_face(photos)
    image = scene.copy()
    if left is not None:
        image.paste(face, (left, 70))
    return image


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


def save_photo(name, image, caption="A cup of coffee.", quality=92, **metadata):
    image.save(f"data/{name}.jpg", quality=quality)
    Path(f"data/{name}.json").write_text(json.dumps({"caption": caption, **metadata}))


def write_pan(name, photo, start_s, end_s, bar=0):
    """Write a pan. The brightness of its top left corner is ten times the time in seconds."""
    scene = photo.resize((1200, 800))
    with av.open(f"data/{name}.mp4", "w") as video:
        stream = video.add_stream("libx264", rate=4, width=384, height=256 + 2 * bar)
        for number in range(4 * start_s, 4 * end_s):
            frame = scene.crop((8 * number, 300, 8 * number + 384, 556))
            frame.paste((round(2.5 * number),) * 3, (0, 0, 64, 64))
            frame = ImageOps.expand(frame, (0, bar))
            video.mux(stream.encode(av.VideoFrame.from_image(frame)))
        video.mux(stream.encode())
