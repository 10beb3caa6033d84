"""Errors that mean that memory has run out."""

import sys

import cv2
import numpy as np
import pytest
import torch

from nextscale.infra.networks.memory import (
    cache_models,
    is_out_of_gpu_memory,
    is_out_of_memory,
    limit_batch_rows,
    max_batch_rows,
)


def test_out_of_memory_errors_are_recognized_even_when_wrapped() -> None:
    wrapped = RuntimeError("operator my_lab:Faces failed")
    wrapped.__cause__ = torch.OutOfMemoryError("CUDA out of memory")
    for error in (MemoryError(), torch.OutOfMemoryError(), wrapped):
        assert is_out_of_memory(error)
    assert not is_out_of_memory(RuntimeError("CUDA error: device-side assert triggered"))


@pytest.mark.parametrize(
    "error",
    [
        torch.AcceleratorError("CUDA error: out of memory"),
        RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`"),
        RuntimeError("cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED"),
        RuntimeError("Triton Error [CUDA]: out of memory"),
        RuntimeError("MPS backend out of memory (MPS allocated: 9.0 GiB)"),
    ],
)
def test_failed_allocations_of_gpu_libraries_are_recognized_by_their_text(error) -> None:
    inner = ValueError("the network has failed")
    inner.__cause__ = error
    outer = RuntimeError("the operator has failed")
    outer.__cause__ = inner
    assert is_out_of_memory(outer)
    assert is_out_of_gpu_memory(outer)


def allocate_with_onnx_runtime() -> None:
    helper = pytest.importorskip("onnx.helper", reason="the extra ocr is not installed")
    import onnxruntime
    from onnx import TensorProto

    shape = helper.make_tensor_value_info("shape", TensorProto.INT64, [1])
    zeros = helper.make_tensor_value_info("zeros", TensorProto.FLOAT, [None])
    node = helper.make_node("ConstantOfShape", ["shape"], ["zeros"])
    graph = helper.make_graph([node], "zeros", [shape], [zeros])
    model = helper.make_model_gen_version(graph, opset_imports=[helper.make_opsetid("", 20)])
    onnxruntime.InferenceSession(model.SerializeToString()).run(None, {"shape": np.array([2**50])})


@pytest.mark.parametrize(
    "allocate",
    [
        lambda: torch.empty(2**60, dtype=torch.uint8),
        lambda: cv2.resize(np.zeros((2, 2, 3), np.uint8), (2**26, 2**26)),
        allocate_with_onnx_runtime,
    ],
    ids=["pytorch", "opencv", "onnxruntime"],
)
def test_real_failed_allocations_of_native_libraries_are_recognized(allocate) -> None:
    with pytest.raises(Exception, match="alloc") as raised:
        allocate()
    assert is_out_of_memory(raised.value)
    assert not is_out_of_gpu_memory(raised.value)


def test_the_batch_limit_is_at_least_one_row() -> None:
    try:
        limit_batch_rows(0)
        assert max_batch_rows() == 1
    finally:
        limit_batch_rows(sys.maxsize)


def test_a_real_failed_allocation_is_recognized_as_out_of_memory() -> None:
    with pytest.raises(MemoryError) as raised:
        # No machine can allocate 2**60 bytes.
        bytearray(1 << 60)
    assert is_out_of_memory(raised.value)


def test_a_model_is_cached_until_a_file_of_its_folder_changes(tmp_path):
    # The cache keeps one model. Each real load returns a new list, so `is` detects a cache hit.
    load = cache_models(1)(lambda folder: [(folder / "weights").read_text()])
    for content in "old", "newer":
        (tmp_path / "weights").write_text(content)
        assert load(tmp_path) == [content]
        assert load(tmp_path) is load(tmp_path)
