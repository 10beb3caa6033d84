import numpy as np
import pyarrow as pa
import pytest

from nextscale.operators.vectors import to_matrix


def test_a_column_of_lists_of_equal_length_becomes_a_matrix() -> None:
    """`to_matrix` returns the matrix first, and a mask of the non-null rows second."""
    matrix = np.arange(12, dtype=np.float16).reshape(4, 3)
    column = pa.chunked_array([pa.FixedSizeListArray.from_arrays(matrix.ravel(), 3)])
    np.testing.assert_array_equal(to_matrix(column)[0], matrix)
    np.testing.assert_array_equal(to_matrix(column.slice(1, 2))[0], matrix[1:3])

    # Lists of a variable-size type work too, in several chunks or in none.
    list_column = pa.chunked_array([pa.array([[1.0, 2.0]]), pa.array([[3.0, 4.0]])])
    assert to_matrix(list_column)[0].tolist() == [[1, 2], [3, 4]]
    assert to_matrix(pa.chunked_array([], pa.list_(pa.float16())))[0].shape == (0, 0)

    # Lists of different lengths are refused.
    with pytest.raises(ValueError, match="lists of 2 lengths"):
        to_matrix(pa.chunked_array([pa.array([[1.0], [3.0, 4.0]])]))
