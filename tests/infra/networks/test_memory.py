"""Errors that mean that memory has run out."""

import sys

import pytest
import torch

from nextscale.infra.networks.memory import (
    cache_models,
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
