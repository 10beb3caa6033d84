"""A snapshot of the global state of a program, which nextscale must not change."""

import csv
import gc
import logging
import os
import random
import signal
import sys
import warnings
from types import ModuleType
from typing import Any

import cv2
import numba
import numpy as np
import pillow_heif
import pyarrow as pa
import s3fs
import torch
import yaml
from PIL import AvifImagePlugin, Image, ImageFile, PngImagePlugin


def constants(module: ModuleType) -> dict[str, str]:
    return {name: repr(value) for name, value in vars(module).items() if name.isupper()}


def freezes_after_fork() -> bool:
    if not (child := os.fork()):
        os._exit(gc.get_freeze_count() > 0)
    return bool(os.waitpid(child, 0)[1])


def snapshot() -> dict[str, Any]:
    Image.init()  # Pillow registers its own plugins when it needs them
    modules = (Image, ImageFile, PngImagePlugin, AvifImagePlugin, pillow_heif.options)
    modules += (s3fs.core, s3fs.errors, numba.config)  # type: ignore[assignment]
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    return {
        **{module.__name__: constants(module) for module in modules},
        "gc": (gc.isenabled(), gc.get_threshold(), freezes_after_fork()),
        "frozen objects": gc.get_freeze_count(),
        "environment": dict(os.environ),
        "folder": os.getcwd(),
        "sys": (sys.path[:], sys.meta_path[:], sys.excepthook, sys.getrecursionlimit()),
        "logging": {
            logger.name: (logger.level, logger.handlers[:], logger.filters[:], logger.propagate)
            for logger in loggers
            if isinstance(logger, logging.Logger)
            and (logger.level or logger.handlers or logger.filters or not logger.propagate)
        },
        "warnings": warnings.filters[:],
        "signals": [signal.getsignal(number) for number in signal.Signals],
        "csv": csv.field_size_limit(),
        "yaml": repr(yaml.SafeLoader.yaml_implicit_resolvers),
        "threads": (cv2.getNumThreads(), torch.get_num_threads(), pa.cpu_count()),
        "cv2": cv2.utils.logging.getLogLevel(),
        "numpy": (np.geterr(), np.get_printoptions()),
        "torch": (
            torch.get_default_dtype(),
            torch.is_grad_enabled(),
            torch.get_float32_matmul_precision(),
            torch.are_deterministic_algorithms_enabled(),
            torch.initial_seed(),
        ),
        "random": hash(random.getstate()),
    }


def changes(before: dict[str, Any]) -> dict[str, Any]:
    """Return what differs from an earlier snapshot: the old and the new value."""
    after = snapshot()
    # Frozen objects are still freed with their last reference, so their number may fall.
    if 0 < after["frozen objects"] < before["frozen objects"]:
        after["frozen objects"] = before["frozen objects"]
    return _differences(before, after)


def _differences(old: dict[str, Any], new: dict[str, Any]) -> dict[str, Any]:
    pairs = {name: (old.get(name), new.get(name)) for name in old | new}
    return {
        name: _differences(*pair) if all(isinstance(side, dict) for side in pair) else pair  # type: ignore[arg-type]
        for name, pair in pairs.items()
        if pair[0] != pair[1]
    }
