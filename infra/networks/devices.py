"""Choose the device and the precision of a network. Imports PyTorch only to choose them."""

import os
import re
from typing import TYPE_CHECKING

from nextscale.infra.errors import ConfigError

if TYPE_CHECKING:
    import torch


def check_device(name: str) -> None:
    """Raise ConfigError unless this is the name of a device, on any machine."""
    if not re.fullmatch(r"auto|cpu|cuda(:\d+)?", name):
        raise ConfigError(f"device is {name!r}: use cpu, cuda, cuda:N or auto")


def choose_device(name: str = "auto") -> "torch.device":
    """Return the device of this process. Raises ConfigError if it does not exist.

    `auto` is a GPU if the process can use one. If a launcher has started several processes, each
    uses the GPU of its local rank.
    """
    import torch

    check_device(name)
    if name == "cpu" or (name == "auto" and not torch.cuda.is_available()):
        return torch.device("cpu")
    index = int(name.partition(":")[2] or 0)
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        index = int(os.environ.get("LOCAL_RANK", index))
    if index >= torch.cuda.device_count():
        raise ConfigError(
            f"device is {name!r}, but GPU {index} is not among the {torch.cuda.device_count()} "
            "visible GPUs: use cpu, set `pool.num_gpus` in a recipe, or train with fewer processes"
        )
    return torch.device("cuda", index)


def choose_dtype(precision: str, device: str) -> "torch.dtype":
    """Return fp32 or bf16. `auto` selects bf16 if the device has instructions for it."""
    import torch

    is_half = precision == "bf16"
    if precision == "auto" and device == "cpu":
        is_half = bool(torch.cpu.get_capabilities().get("avx512_bf16"))
    elif precision == "auto":
        is_half = torch.cuda.is_bf16_supported(including_emulation=False)
    return torch.bfloat16 if is_half else torch.float32
