"""The detector and the recogniser of PP-OCRv6 small (PaddleOCR), from the package rapidocr."""

import importlib.util
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.installation import install_command
from nextscale.infra.networks.hub import hash_file
from nextscale.infra.networks.memory import cache_models
from nextscale.infra.tables.migrations.library_weights import identify_weights
from nextscale.infra.telemetry import without_telemetry

_DETECTOR = "PP-OCRv6_det_small.onnx"
_RECOGNIZER = "PP-OCRv6_rec_small.onnx"


def ocr_identity(*, recognize: bool = True) -> str:
    """Return the identity of the models' weights, for an operator's fingerprint.

    Without ``recognize``, only the detector counts. Raises ConfigError if rapidocr is missing.
    """
    models = _find_models_folder()
    names = (_DETECTOR, _RECOGNIZER) if recognize else (_DETECTOR,)
    return identify_weights(*(hash_file(models / name) for name in names))


def _find_models_folder() -> Path:
    """Return the folder of rapidocr's models. Raises ConfigError if it is not installed."""
    for package in ("rapidocr", "onnx", "onnxruntime"):
        if importlib.util.find_spec(package) is None:
            raise ConfigError(f"{package} is not installed: {install_command('ocr')}")

    spec = importlib.util.find_spec("rapidocr")
    assert spec is not None
    assert spec.origin is not None
    models = Path(spec.origin).parent / "models"
    for name in (_DETECTOR, _RECOGNIZER):
        if not (models / name).is_file():
            raise ConfigError(f"{models / name} is missing: reinstall the package rapidocr")
    return models


@cache_models(2)
def load_ocr(min_score: float, min_box_score: float = 0.5, min_line_width: int = 320) -> Any:
    """Return a single-threaded `RapidOCR` engine, which takes BGR images.

    Args:
        min_score: Minimum confidence of a recognised text, from 0 to 1.
        min_box_score: Minimum confidence of a detected text box, from 0 to 1.
        min_line_width: Lines are resized to 48 rows, and padded to this width, in pixels.
    """
    with without_telemetry:  # ONNX Runtime reads its variable once, when it is imported.
        import onnxruntime  # noqa: F401
    from rapidocr import RapidOCR

    models = _find_models_folder()
    ocr = RapidOCR(
        params={
            "Global.log_level": "critical",  # Avoid a warning for each image without text.
            "Global.text_score": min_score,
            "Global.use_cls": False,  # Our images are already upright.
            "Global.use_preprocess_img": False,  # Do not resize images.
            "Global.width_height_ratio": -1,  # Only pad images below 30 pixels.
            "Det.limit_side_len": 32,  # This is the network's stride, so images are not enlarged.
            "Det.box_thresh": min_box_score,
            # The defaults repeat these values for each channel, which NumPy applies more slowly.
            "Det.mean": 0.5,
            "Det.std": 0.5,
            "Rec.rec_img_shape": [3, 48, min_line_width],
            "Rec.model_path": str(models / _RECOGNIZER),
            "EngineConfig.onnxruntime.intra_op_num_threads": 1,
            "EngineConfig.onnxruntime.inter_op_num_threads": 1,
        }
    )
    ocr.text_det = _load_detector(ocr.cfg.Det)
    return ocr


def detect_lines(ocr: Any, bgr: Pixels) -> list[tuple[NDArray[np.int32], float]]:
    """Return the corners [4, 2] and the confidence of each text box, from top to bottom.

    The detector's own call sorts its boxes but not their scores (rapidocr 3.10.0).
    """
    detector = ocr.text_det
    probabilities = detector.session(detector.get_preprocess()(bgr))
    boxes, scores = detector.postprocess_op(probabilities, bgr.shape[:2])
    lines = zip(boxes, map(float, scores), strict=True)
    return sorted(lines, key=lambda line: (line[0][0, 1], line[0][0, 0]))


def _load_detector(settings: Any) -> Any:
    """Return rapidocr's detector without its denormal weights, which would triple its time."""
    import onnxruntime
    from omegaconf import DictConfig
    from rapidocr.ch_ppocr_det import TextDetector

    model = read_without_denormals(_find_models_folder() / _DETECTOR)
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    options.enable_cpu_mem_arena = False  # An arena would keep the memory of the largest image.
    session = onnxruntime.InferenceSession(model, options, providers=["CPUExecutionProvider"])
    config: Any = DictConfig({**settings, "session": session}, flags={"allow_objects": True})
    return TextDetector(config)


def read_without_denormals(path: Path) -> bytes:
    """Return a serialized ONNX model in which all denormal float32 weights are zero.

    Numbers below 1e-38 do not affect the output, but Intel processors multiply them slowly,
    which triples the text detector's time. onnxruntime's option for this would also change all
    other arithmetic of the calling thread.
    """
    import onnx

    model = onnx.load(path)
    for tensor in model.graph.initializer:
        if tensor.data_type == onnx.TensorProto.FLOAT:
            weights = onnx.numpy_helper.to_array(tensor).copy()
            weights[np.abs(weights) < np.finfo(np.float32).smallest_normal] = 0
            tensor.CopyFrom(onnx.numpy_helper.from_array(weights, tensor.name))
    return bytes(model.SerializeToString())
