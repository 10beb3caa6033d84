"""Integer arithmetic that Python lacks."""

from typing import Any

import numpy as np


def ceil_div[Integral: (int, np.ndarray[Any, Any])](
    dividend: Integral, divisor: int | Integral
) -> Integral:
    """Divide integers, or arrays of signed integers, and round up.

    Unlike ``math.ceil(dividend / divisor)``, this is exact for numbers above 2**53.
    """
    return -(-dividend // divisor)
