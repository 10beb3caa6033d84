"""Read this process's rank from its launcher's variables, without importing PyTorch."""

import os


def is_first_rank() -> bool:
    """Return whether this process has the rank 0, or was started without a launcher."""
    return os.environ.get("RANK", "0") == "0"
