"""Integer arithmetic that Python lacks."""

from typing import Any, TypeVar

import numpy as np

Integral = TypeVar("Integral", int, np.ndarray[Any, Any])


def ceil_div(dividend: Integral, divisor: int | Integral) -> Integral:
    """Divide integers, or arrays of signed integers, and round up.

    Unlike ``math.ceil(dividend / divisor)``, this is exact for numbers above 2**53.
    """
    return -(-dividend // divisor)
