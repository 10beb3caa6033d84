"""Only denormal weights are removed from a model, and its output stays the same."""

from pathlib import Path

import numpy as np
import pytest

from nextscale.operators.models.ocr import load_ocr
from nextscale.operators.models.onnx_weights import zero_denormal_weights

rapidocr = pytest.importorskip("rapidocr", reason="the extra ocr is not installed")
onnxruntime = pytest.importorskip("onnxruntime", reason="the extra ocr is not installed")

DETECTOR = Path(rapidocr.__file__).parent / "models" / "PP-OCRv6_det_small.onnx"


def encode_field(number: int, content: bytes) -> bytes:
    """Return a Protocol Buffers field with a content of less than 128 bytes."""
    return bytes([8 * number + 2, len(content)]) + content


def encode_model(weights: np.ndarray, data_type: int) -> bytes:
    """Return an ONNX model whose graph consists of one tensor."""
    tensor = bytes([8 * 2, data_type]) + encode_field(9, weights.tobytes())
    return encode_field(7, encode_field(5, tensor))


def test_only_denormal_floats_become_zero() -> None:
    before = encode_model(np.array([1, 1e-40, -1e-40, -1e-37], "<f4"), data_type=1)
    after = encode_model(np.array([1, 0, 0, -1e-37], "<f4"), data_type=1)
    assert zero_denormal_weights(before) == after

    # Small integers have the same bits as denormal floats.
    integers = encode_model(np.array([1, 2], "<i4"), data_type=6)
    assert zero_denormal_weights(integers) == integers


def test_the_text_detector_gives_the_same_output_as_the_published_model() -> None:
    pixels = np.random.default_rng(0).uniform(-1, 1, (1, 3, 64, 96)).astype(np.float32)
    [expected] = onnxruntime.InferenceSession(DETECTOR).run(None, {"x": pixels})
    np.testing.assert_allclose(load_ocr(0.0).text_det.session(pixels), expected, atol=1e-6)
