"""Hashes of weights files."""

import hashlib
from pathlib import Path

from nextscale.infra.networks.hub import hash_file


def test_the_hash_of_a_file_is_the_sha256_of_its_current_content(tmp_path: Path) -> None:
    weights = tmp_path / "weights"
    for content in (b"abc", b"longer"):
        weights.write_bytes(content)
        assert hash_file(weights) == hashlib.sha256(content).hexdigest()
