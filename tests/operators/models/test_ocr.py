"""Only denormal weights are removed from a model, and its output stays the same."""

from pathlib import Path

import numpy as np
import pytest

from nextscale.operators.models.ocr import load_ocr, read_without_denormals

rapidocr = pytest.importorskip("rapidocr", reason="the extra ocr is not installed")
onnx = pytest.importorskip("onnx", reason="the extra ocr is not installed")
onnxruntime = pytest.importorskip("onnxruntime", reason="the extra ocr is not installed")

DETECTOR = Path(rapidocr.__file__).parent / "models" / "PP-OCRv6_det_small.onnx"


def test_only_denormal_floats_become_zero(tmp_path: Path) -> None:
    # Small integers have the same bits as denormal floats.
    weights = {
        "a": np.array([1, 1e-40, -1e-40, -2e-38], np.float32),
        "b": np.array([1, 2], np.int32),
    }
    tensors = [onnx.numpy_helper.from_array(values, name) for name, values in weights.items()]
    graph = onnx.helper.make_graph([], "weights", [], [], tensors)
    onnx.save(onnx.helper.make_model(graph), tmp_path / "model.onnx")

    model = onnx.load_from_string(read_without_denormals(tmp_path / "model.onnx"))
    floats, integers = map(onnx.numpy_helper.to_array, model.graph.initializer)
    assert floats.tolist() == [1, 0, 0, np.float32(-2e-38)]
    assert integers.tolist() == [1, 2]


def test_the_text_detector_gives_the_same_output_as_the_published_model() -> None:
    pixels = np.random.default_rng(0).uniform(-1, 1, (1, 3, 64, 96)).astype(np.float32)
    [expected] = onnxruntime.InferenceSession(DETECTOR).run(None, {"x": pixels})
    np.testing.assert_allclose(load_ocr(0.0).text_det.session(pixels), expected, atol=1e-6)
