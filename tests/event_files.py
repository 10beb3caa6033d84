"""Read the event files of a training with TensorBoard's own reader, which hides nothing here."""

import io
from pathlib import Path

import numpy as np
from PIL import Image
from tensorboard.backend.event_processing import event_accumulator


def _load(output: str | Path) -> event_accumulator.EventAccumulator:
    return event_accumulator.EventAccumulator(
        f"{output}/tensorboard",
        event_accumulator.STORE_EVERYTHING_SIZE_GUIDANCE,
        purge_orphaned_data=False,
    ).Reload()


def read_curves(output: str | Path) -> dict[str, list[tuple[int, float]]]:
    """Return steps and values by tag."""
    events = _load(output)
    tags = events.Tags()["scalars"]
    return {tag: [(point.step, point.value) for point in events.Scalars(tag)] for tag in tags}


def curve(points) -> list[tuple[int, float]]:
    """Return the steps that have a value, with the precision of an event file."""
    return [(step, float(np.float32(value))) for step, value in points if value is not None]


def read_images(output: str | Path) -> dict[str, list[tuple[int, np.ndarray]]]:
    """Return steps and pixels by tag."""
    events = _load(output)
    return {
        tag: [
            (image.step, np.asarray(Image.open(io.BytesIO(image.encoded_image_string))))
            for image in events.Images(tag)
        ]
        for tag in events.Tags()["images"]
    }


def image_steps(output: str | Path) -> dict[str, list[int]]:
    return {tag: [step for step, _ in images] for tag, images in read_images(output).items()}


def read_texts(output: str | Path) -> dict[str, list[tuple[int, str]]]:
    """Return steps and texts by tag."""
    events = _load(output)
    return {
        tag: [(text.step, text.tensor_proto.string_val[0].decode()) for text in events.Tensors(tag)]
        for tag in events.Tags()["tensors"]
    }
