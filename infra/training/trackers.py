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
from nextscale.infra.installation import install_command
from nextscale.infra.telemetry import without_telemetry

Sample = NDArray[np.uint8] | str
"""An image [height, width, 3] or a text."""

EVENTS = "tensorboard"  # The subfolder of a run's output that contains the event files.
WANDB_ID = "wandb_id.txt"
# In a file, each event has a header that starts with its length, and is followed by a checksum.
_HEADER_BYTES = 12
_LENGTH_BYTES = 8
_CHECKSUM_BYTES = 4
_FINISH_TIMEOUT_S = 300  # Without a limit, a run that has lost its connection would never end.


def sample_tag(number: int, prompt: str, group: str = "samples") -> str:
    """Return the name under which the sample of a prompt is shown, such as samples/01_A_red_fox."""
    words = "_".join(re.findall(r"\w+", prompt))[:60]
    return f"{group}/{number + 1:02d}_{words}"


class TensorBoard:
    """Writes curves and samples to a new TensorBoard event file.

    Unlike PyTorch's SummaryWriter, it flushes every step, so that a killed run has all steps up to
    its checkpoint. SummaryWriter's ``purge_step`` would also hide only some of the later events.
    """

    def __init__(self, output: Path, step: int) -> None:
        """Delete the events after ``step``, from which the run resumes. Step 0 deletes all."""
        self._path = output / EVENTS / f"events.out.tfevents.{time.time_ns()}"
        for path in self._path.parent.glob("events.out.tfevents.*"):
            remaining_bytes = _truncate_events(path, step) if step else 0
            if remaining_bytes == 0:
                path.unlink()

    @cached_property
    def _file(self) -> IO[bytes]:
        self._path.parent.mkdir(exist_ok=True)
        return self._path.open("wb")

    def write(self, step: int, values: Mapping[str, float | Sample]) -> None:
        """Append one event with numbers, images and texts by tag, and flush it."""
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.summary.writer.record_writer import RecordWriter

        event = Event(wall_time=time.time(), step=step)
        for tag, value in values.items():
            event.summary.value.add(tag=tag, **_summary_fields(value))
        RecordWriter(self._file).write(event.SerializeToString())
        self._file.flush()

    def close(self, has_failed: bool) -> None:
        if "_file" in vars(self):  # The first write opens the file.
            self._file.close()


def _summary_fields(value: float | Sample) -> dict[str, Any]:
    """Return the fields of TensorBoard's `Summary.Value` for a text, an image or a number."""
    if isinstance(value, str):
        # TensorBoard renders Markdown, which shows indented text verbatim.
        wrapped = textwrap.fill(value, width=80, replace_whitespace=False)
        text = textwrap.indent(wrapped, "    ")
        tensor = {"dtype": "DT_STRING", "string_val": [text.encode("utf-8", "replace")]}
        return {"tensor": tensor, "metadata": {"plugin_data": {"plugin_name": "text"}}}

    if isinstance(value, np.ndarray):
        from PIL import Image

        file = io.BytesIO()
        Image.fromarray(value).save(file, "JPEG", quality=95, subsampling=0)
        height, width, _ = value.shape
        return {
            "image": {"height": height, "width": width, "encoded_image_string": file.getvalue()}
        }

    return {"simple_value": value}


def _truncate_events(path: Path, step: int) -> int:
    """Cut a TensorBoard file after ``step``, or at a damaged event. Returns its new byte size.

    Each event is stored as a header that starts with its length, a protobuf message and a checksum.
    """
    from google.protobuf.message import DecodeError
    from tensorboard.compat.proto.event_pb2 import Event

    size = path.stat().st_size
    kept_bytes = 0
    # A power failure may leave zeros, in an event or in place of its length.
    with path.open("rb") as file, suppress(DecodeError):
        while True:
            header = file.read(_HEADER_BYTES)
            length = int.from_bytes(header[:_LENGTH_BYTES], "little")
            if length == 0:  # This is normally the end of the file.
                break
            is_complete = file.tell() + length + _CHECKSUM_BYTES <= size
            if not is_complete or Event.FromString(file.read(length)).step > step:
                break
            kept_bytes = file.seek(_CHECKSUM_BYTES, io.SEEK_CUR)
    os.truncate(path, kept_bytes)
    return kept_bytes


def check_wandb(project: str) -> None:
    """Raise ConfigError if wandb is not installed or has no API key. No request is sent."""
    try:
        import wandb
    except ModuleNotFoundError:
        raise ConfigError(
            f"wandb_project is {project}, but wandb is not installed: "
            f"{install_command('wandb')}, or remove wandb_project"
        ) from None

    try:
        with without_telemetry:
            is_online = wandb.setup().settings.mode in ("online", "shared")
            wandb.Settings(project=project)  # This validates the project's name.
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
        self._output = output
        self._project = project
        self._settings = dict(settings)
        self._is_resumed = step > 0

    @cached_property
    def _run(self) -> Any:
        """The wandb run, which starts on first use. Its id is stored, so that it can resume."""
        import wandb

        id_file = self._output / WANDB_ID
        if not (self._is_resumed and id_file.exists()):
            id_file.write_text(uuid.uuid4().hex[:16])

        with without_telemetry:
            run = wandb.init(
                project=self._project,
                id=id_file.read_text().strip(),
                resume="allow",
                reinit="create_new",  # The calling program may have a run of its own.
                dir=self._output,
                config=self._settings,
                settings=wandb.Settings(quiet=True, finish_timeout=_FINISH_TIMEOUT_S),
            )
        # wandb's built-in step cannot decrease, so it would drop steps that a resumed run repeats.
        run.define_metric("*", step_metric="step")
        return run

    def write(self, step: int, values: Mapping[str, float | Sample]) -> None:
        """Log numbers, images and texts by tag."""
        import wandb

        run = self._run
        row: dict[str, Any] = {**values, "step": step}
        for tag, value in values.items():
            if isinstance(value, str):
                row[tag] = wandb.Html(f"<pre>{html.escape(value)}</pre>", data_is_not_path=True)
            elif isinstance(value, np.ndarray):
                row[tag] = wandb.Image(value)
        run.log(row)

    def close(self, has_failed: bool) -> None:
        if "_run" in vars(self):  # The first write starts the run.
            self._run.finish(exit_code=int(has_failed))
