"""Curves and samples of a training run in TensorBoard and in Weights & Biases.

Both libraries are imported late, because commands that only read a log do not need them.
"""

import html
import io
import os
import re
import textwrap
import time
import uuid
from collections.abc import Mapping
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError

Sample = NDArray[np.uint8] | str
"""An image [height, width, 3] or a text."""

EVENTS = "tensorboard"  # folder in the output of a run
WANDB_ID = "wandb_id.txt"
_HEADER_BYTES, _CHECKSUM_BYTES = 12, 4  # before and after each event of a file
_FINISH_TIMEOUT_S = 300  # or a run whose network has failed would never end


def sample_tag(number: int, prompt: str, group: str = "samples") -> str:
    """Return the name under which the sample of a prompt is shown, such as samples/01_A_red_fox."""
    words = "_".join(re.findall(r"\w+", prompt))[:60]
    return f"{group}/{number + 1:02d}_{words}"


class TensorBoard:
    """Appends to a new event file of a run that continues after ``step``, and removes later events.

    Unlike PyTorch's SummaryWriter, it writes a step at once, so that a killed run has all steps up
    to its checkpoint. Its ``purge_step`` is not enough either: it only hides some of the events.
    """

    def __init__(self, output: Path, step: int) -> None:
        self._path = output / EVENTS / f"events.out.tfevents.{time.time_ns()}"
        for path in self._path.parent.glob("events.out.tfevents.*"):
            if not step or not _truncate_events(path, step):
                path.unlink()

    @cached_property
    def _file(self) -> IO[bytes]:
        self._path.parent.mkdir(exist_ok=True)
        return self._path.open("wb")

    def write(self, step: int, values: Mapping[str, float | Sample]) -> None:
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.summary.writer.record_writer import RecordWriter

        event = Event(wall_time=time.time(), step=step)
        for tag, value in values.items():
            event.summary.value.add(tag=tag, **_summary_fields(value))
        RecordWriter(self._file).write(event.SerializeToString())
        self._file.flush()

    def close(self, has_failed: bool) -> None:
        if "_file" in vars(self):
            self._file.close()


def _summary_fields(value: float | Sample) -> dict[str, Any]:
    if isinstance(value, str):
        text = textwrap.indent(textwrap.fill(value, 80, replace_whitespace=False), "    ")
        tensor = {"dtype": "DT_STRING", "string_val": [text.encode("utf-8", "replace")]}
        return {"tensor": tensor, "metadata": {"plugin_data": {"plugin_name": "text"}}}
    if isinstance(value, np.ndarray):
        from PIL import Image

        Image.fromarray(value).save(file := io.BytesIO(), "JPEG", quality=95, subsampling=0)
        height, width, _ = value.shape
        return {
            "image": {"height": height, "width": width, "encoded_image_string": file.getvalue()}
        }
    return {"simple_value": value}


def _truncate_events(path: Path, step: int) -> int:
    """Remove the events after ``step`` and an incomplete last one. Return the remaining bytes."""
    from google.protobuf.message import DecodeError
    from tensorboard.compat.proto.event_pb2 import Event

    end, size = 0, path.stat().st_size
    # A power failure may leave zeros, in an event or in place of its length.
    with path.open("rb") as file, suppress(DecodeError):
        while length := int.from_bytes(file.read(_HEADER_BYTES)[:8], "little"):
            is_complete = file.tell() + length + _CHECKSUM_BYTES <= size
            if not is_complete or Event.FromString(file.read(length)).step > step:
                break
            end = file.seek(_CHECKSUM_BYTES, io.SEEK_CUR)
    os.truncate(path, end)
    return end


def check_wandb(project: str) -> None:
    """Raise ConfigError if wandb is not installed or has no API key. No request is sent."""
    try:
        import wandb
    except ModuleNotFoundError:
        raise ConfigError(
            f"wandb_project is {project}, but wandb is not installed: "
            "pip install 'nextscale[wandb]', or remove wandb_project"
        ) from None
    try:
        is_online = wandb.setup().settings.mode in ("online", "shared")
        wandb.Settings(project=project)
        is_ready = not is_online or wandb.run or wandb.login(prompt=False, verify=False)
    except (wandb.Error, ValueError) as error:
        raise ConfigError(f"wandb_project is {project}: {' '.join(str(error).split())}") from None
    if not is_ready:
        raise ConfigError(
            f"wandb_project is {project}, but you are not logged in: run `wandb login`, or set "
            "WANDB_API_KEY or WANDB_MODE=offline"
        )


class WeightsAndBiases:
    """Writes to the run whose id is stored in ``output``, or to a new one if ``step`` is 0."""

    def __init__(self, output: Path, step: int, project: str, settings: Mapping[str, Any]) -> None:
        self._output, self._project, self._settings = output, project, dict(settings)
        self._is_resumed = step > 0

    @cached_property
    def _run(self) -> Any:
        import wandb

        id_file = self._output / WANDB_ID
        if not (self._is_resumed and id_file.exists()):
            id_file.write_text(uuid.uuid4().hex[:16])
        run = wandb.init(
            project=self._project,
            id=id_file.read_text().strip(),
            resume="allow",
            reinit="create_new",  # the calling program may have a run of its own
            dir=self._output,
            config=self._settings,
            settings=wandb.Settings(quiet=True, finish_timeout=_FINISH_TIMEOUT_S),
        )
        # Its own step cannot decrease, so it would drop the steps that a resumed run repeats.
        run.define_metric("*", step_metric="step")
        return run

    def write(self, step: int, values: Mapping[str, float | Sample]) -> None:
        import wandb

        run, row = self._run, dict[str, Any](values, step=step)
        for tag, value in values.items():
            if isinstance(value, str):
                row[tag] = wandb.Html(f"<pre>{html.escape(value)}</pre>", data_is_not_path=True)
            elif isinstance(value, np.ndarray):
                row[tag] = wandb.Image(value)
        run.log(row)

    def close(self, has_failed: bool) -> None:
        if "_run" in vars(self):
            self._run.finish(exit_code=int(has_failed))
