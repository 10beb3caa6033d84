"""Values survive the way through a column, and their arrays are not copied when they are read."""

import numpy as np
import pyarrow as pa

from nextscale.pipelines.engine.zero_copy import from_column, to_column

PIXELS = np.arange(105, dtype=np.uint8).reshape(5, 7, 3)


def test_values_of_any_type_return_unchanged_from_slices_and_chunks():
    table = pa.table({"text": ["a", None], "numbers": [[1.5], []]})
    values = [None, {"rows": table}, PIXELS[::2, ::-1], np.zeros((0, 4)), ("b", PIXELS.T)]
    column = to_column(values)
    chunks = pa.chunked_array([column[:2], column[:0], to_column([]), column[2:]])
    nothing, mapping, strided, empty, (text, transposed) = from_column(chunks)
    assert (nothing, mapping, empty.shape, text) == (None, {"rows": table}, (0, 4), "b")
    np.testing.assert_array_equal(strided, PIXELS[::2, ::-1])
    np.testing.assert_array_equal(transposed, PIXELS.T)


def test_arrays_are_aligned_read_only_views_unless_they_must_be_writable():
    column = pa.chunked_array([to_column([(PIXELS, PIXELS + 1)] * 2)])
    memory = np.frombuffer(column.chunk(0).buffers()[2], np.uint8)
    for array in from_column(column)[1]:
        assert np.shares_memory(array, memory)
        assert not array.flags.writeable
        assert array.ctypes.data % 64 == 0

    copy, _ = from_column(column, is_writable=True)[1]
    copy += 1
    np.testing.assert_array_equal(from_column(column)[1][0], PIXELS)
