"""Run Python on a GPU whose kernels do nothing.

    python -m tests.null_gpu.launch H100 -m benchmarks.cuda_training

Everything on the host is real: PyTorch's CUDA operators and allocator, DeepSpeed, Inductor, Triton
and ptxas. Every value of the device reads as zero, so this shows nothing about results or speed.
NCCL and cuDNN do not work. It needs Linux, gcc and PyTorch's build for CUDA 13.
"""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path
from tempfile import TemporaryDirectory

CARDS = {
    "H100": {"CAPABILITY": 90, "MEMORY_GIB": 79, "SHARED_BYTES": 232_448},
    "RTX4090": {"CAPABILITY": 89, "MEMORY_GIB": 23, "SHARED_BYTES": 101_376},
    "T4": {"CAPABILITY": 75, "MEMORY_GIB": 15, "SHARED_BYTES": 65_536},  # It has no bf16.
}
CURRENT_CARD = os.environ.get("NULL_GPU")  # This is None outside of `run_python`.

_ROOT = Path(__file__).parents[2]
# Autotuning is meaningless here, so its results must stay out of the user's own caches.
_CACHE = _ROOT / "build/null_gpu"
_PACKAGES = Path(sysconfig.get_path("platlib"))
_HEADERS = _PACKAGES / "triton/backends/nvidia/include"
_LIBRARIES = [
    _PACKAGES / f"nvidia/cu13/lib/lib{name}.so.13" for name in ("cudart", "cublas", "cublasLt")
]


def can_build() -> bool:
    return bool(shutil.which("gcc")) and all(path.exists() for path in [_HEADERS, *_LIBRARIES])


def _default_functions() -> str:
    """Return C code in which every CUDA function succeeds, unless device.c replaces it."""
    symbols = subprocess.check_output(["nm", "-D", "--defined-only", *_LIBRARIES], text=True)
    names = set(re.findall(r" T ((?:__)?cu\w+)", symbols))
    names.update(re.findall(r"\bcu[A-Z]\w+", (_HEADERS / "cuda.h").read_text()))
    names -= {"cudaGetErrorString", "cudaGetErrorName"}  # They work without a device.
    aliases = [f'int {name}() __attribute__((weak, alias("succeed")));' for name in sorted(names)]
    return "\n".join(["static int succeed() { return 0; }", *aliases])


def _build_library(card: str, library: Path) -> None:
    options = ["-shared", "-fPIC", f"-Wl,-soname,{library.name}", f"-I{_HEADERS}"]
    options += [f"-D{name}={value}" for name, value in CARDS[card].items()]
    sources = [str(Path(__file__).with_name("device.c")), "-xc", "-"]
    command = ["gcc", *options, *sources, "-o", str(library)]
    subprocess.run(command, input=_default_functions(), text=True, check=True)


def run_python(card: str, *arguments: str) -> int:
    """Run Python in the repository's folder on one of the `CARDS`, and return its exit code."""
    with TemporaryDirectory() as folder:
        library = Path(folder, "libcuda.so.1")
        _build_library(card, library)
        variables = {
            "NULL_GPU": card,
            "LD_PRELOAD": str(library),
            "DS_ACCELERATOR": "cuda",
            "USE_PYTORCH_KERNEL_CACHE": "0",
            "TRITON_LIBCUDA_PATH": folder,
            "TRITON_HOME": str(_CACHE),
            "TORCHINDUCTOR_CACHE_DIR": str(_CACHE / card),
            "TORCHINDUCTOR_COMPILE_THREADS": "1",
        }
        return subprocess.call([sys.executable, *arguments], cwd=_ROOT, env=os.environ | variables)


if __name__ == "__main__":
    sys.exit(run_python(*sys.argv[1:]))
