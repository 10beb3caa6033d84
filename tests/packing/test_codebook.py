"""The codebook file: what was written, and only for the tokenizer that owns it."""

import pytest
import torch

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.codebook import Codebook
from nextscale.packing import codebook


def test_a_written_codebook_is_read_back_unchanged(tmp_path):
    vectors = torch.randn(7, 3)
    codebook.write(tmp_path / "new" / "codebook.safetensors", Codebook(vectors), "id-a")

    # `read` checks the expected number of codes, 7, and the tokenizer's id.
    assert torch.equal(
        codebook.read(tmp_path / "new/codebook.safetensors", 7, "id-a").vectors, vectors
    )


def test_a_codebook_is_written_to_and_read_from_s3(s3):
    vectors = torch.randn(7, 3)
    codebook.write(f"{s3}/packs/codebook.safetensors", Codebook(vectors), "id-a")
    assert torch.equal(
        codebook.read(f"{s3}/packs/codebook.safetensors", 7, "id-a").vectors, vectors
    )
    with pytest.raises(ConfigError, match="not readable"):
        codebook.read(f"{s3}/nowhere/codebook.safetensors", 7, "id-a")


def test_foreign_or_damaged_files_are_rejected(tmp_path):
    path = tmp_path / "codebook.safetensors"
    codebook.write(path, Codebook(torch.randn(7, 3)), "id-a")
    with pytest.raises(ConfigError, match="of tokenizer id-a, the packs are of tokenizer id-b"):
        codebook.read(path, 7, "id-b")
    with pytest.raises(ConfigError, match=r"is \[7, 3\], the packs have 8 codes"):
        codebook.read(path, 8, "id-a")

    # A damaged file and a missing file are both unreadable.
    path.write_bytes(b"no safetensors")
    with pytest.raises(ConfigError, match="not readable"):
        codebook.read(path, 7, "id-a")
    with pytest.raises(ConfigError, match="not readable"):
        codebook.read(tmp_path / "nowhere", 7, "id-a")
