"""Remove denormal numbers from the weights of an ONNX model.

Weight decay leaves numbers below 1e-38 in unused channels. They do not affect a network's output,
but Intel processors multiply them many times as slowly as normal numbers.

onnxruntime's option `session.set_denormal_as_zero` only works in the first session of a process,
and then also changes all other arithmetic of the calling thread.
"""

from collections.abc import Iterator

import numpy as np

# These field numbers and the data type are defined in onnx.proto.
_MODEL_GRAPH = 7
_GRAPH_INITIALIZER = 5
_TENSOR_DATA_TYPE = 2
_TENSOR_RAW_DATA = 9
_FLOAT32 = b"\x01"

# These are the wire types of Protocol Buffers. Models, graphs and tensors do not use other types.
_VARINT = 0
_LENGTH_DELIMITED = 2


def zero_denormal_weights(model: bytes) -> bytes:
    """Return a serialized ONNX model in which all denormal float32 weights are zero."""
    content = bytearray(model)
    graph = dict(_read_fields(memoryview(content)))[_MODEL_GRAPH]
    for number, initializer in _read_fields(graph):
        if number != _GRAPH_INITIALIZER:
            continue
        tensor = dict(_read_fields(initializer))
        if tensor[_TENSOR_DATA_TYPE] == _FLOAT32 and _TENSOR_RAW_DATA in tensor:
            weights = np.frombuffer(tensor[_TENSOR_RAW_DATA], "<f4")  # This is a view of `content`.
            weights[np.abs(weights) < np.finfo(np.float32).smallest_normal] = 0
    return bytes(content)


def _read_fields(message: memoryview) -> Iterator[tuple[int, memoryview]]:
    """Yield the number and a view of the content of each field in a Protocol Buffers message."""
    position = 0
    while position < len(message):
        tag, start = _read_varint(message, position)
        number, wire_type = divmod(tag, 8)
        if wire_type == _VARINT:
            _, position = _read_varint(message, start)
        else:
            assert wire_type == _LENGTH_DELIMITED
            length, start = _read_varint(message, start)
            position = start + length
        yield number, message[start:position]


def _read_varint(message: memoryview, start: int) -> tuple[int, int]:
    """Return the variable-length integer at ``start``, and the position after it."""
    value = 0
    for index, byte in enumerate(message[start:]):
        value |= (byte & 0x7F) << (7 * index)
        if byte < 0x80:
            return value, start + index + 1
    raise ValueError("the ONNX model is truncated: install it again")
