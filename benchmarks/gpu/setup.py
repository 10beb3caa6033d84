"""What all parts of the benchmark share: the device, the models' files, timing and the table."""

import os
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path

import torch

from nextscale.tokenize_offline.tokenizers.latent import Latent

DEVICE = torch.device("cuda", 0) if torch.cuda.is_available() else torch.device("cpu")
PLAIN_DTYPE = torch.bfloat16 if DEVICE.type == "cuda" else torch.float32


@dataclass(frozen=True)
class Setup:
    """The arguments of a part of the benchmark."""

    folder: Path  # It is temporary, and has the results of `prepare`.
    is_tiny: bool
    scale: int  # The jobs have this many times their usual rows.
    overrides: tuple[str, ...]  # Changes of the jobs' recipes, as KEY=VALUE.

    @property
    def tokenizer(self) -> Latent:
        calibration = self.folder / "calibration.safetensors"
        return Latent(model=str(self.folder / "autoencoder"), calibration=str(calibration))

    @property
    def matmul_flops(self) -> float:
        """The FLOP/s of the device in a large matrix product."""
        return float((self.folder / "matmul_flops").read_text(encoding="utf-8"))

    def choose[T](self, full: T, tiny: T) -> T:
        return tiny if self.is_tiny else full

    def median_s(self, call: Callable[[], object]) -> float:
        """Return the median seconds of three calls, after one call that warms up."""
        durations = [time_call(call) for _ in range(self.choose(4, tiny=2))]
        return statistics.median(durations[1:])

    def describe_flops(self, flops: float) -> str:
        """Describe the FLOP/s of a model's useful work, next to those of a matrix product."""
        return f"{flops / 1e12:,.0f} TFLOP/s, {flops / self.matmul_flops:.0%} of matmul"


def time_call(call: Callable[[], object]) -> float:
    """Return the seconds until the device has finished the work of a call."""
    started_s = time.perf_counter()
    call()
    if DEVICE.type == "cuda":
        torch.cuda.synchronize()
    return time.perf_counter() - started_s


def print_row(name: str, ours: str, plain: str = "", speedup: float = 0, note: str = "") -> None:
    ratio = f"{speedup:.2f}" if speedup else ""
    print(f"| {name} | {ours} | {plain} | {ratio} | {note} |", flush=True)


def print_rates(name: str, ours: float, plain: float, note: str = "") -> None:
    print_row(name, f"{ours:,.1f}", f"{plain:,.1f}", ours / plain, note)


def prepare(setup: Setup) -> None:
    """Write the models, measure a matrix product, and begin the table."""
    from benchmarks.gpu.random_models import write_autoencoder, write_siglip

    if DEVICE.type != "cuda" and not setup.is_tiny:
        sys.exit("PyTorch finds no GPU: run this on a machine with one, or add --tiny")
    write_autoencoder(setup.tokenizer, setup.is_tiny)
    write_siglip(setup.is_tiny)

    side = setup.choose(8192, tiny=64)
    matrix = torch.randn(side, side, device=DEVICE, dtype=PLAIN_DTYPE)
    num_products = 200  # A GPU lowers its clock under a lasting load.

    def multiply() -> None:
        for _ in range(num_products):
            matrix @ matrix

    flops = num_products * 2 * side**3 / setup.median_s(multiply)
    (setup.folder / "matmul_flops").write_text(str(flops), encoding="utf-8")

    device = torch.cuda.get_device_name() if DEVICE.type == "cuda" else "No GPU"
    packages = ("nextscale", "torch", "transformers", "diffusers", "ray", "deepspeed")
    versions = ", ".join(f"{name} {version(name)}" for name in packages)
    print(f"{device}, {os.cpu_count()} CPUs, Python {sys.version.split()[0]}, {versions}\n")
    print("| | nextscale | plain PyTorch | times as fast | |\n|---|---|---|---|---|")
    print_row("matrix product (matmul), TFLOP/s", "", f"{flops / 1e12:,.0f}")
