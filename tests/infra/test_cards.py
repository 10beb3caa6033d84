"""Cards name locations without secrets."""

import pytest

from nextscale.infra.cards import public_name


@pytest.mark.parametrize(
    ("location", "expected"),
    [
        ("s3://id:se/cr@et@bucket/photos", "s3://bucket/photos"),
        ("https://token@host/a.tar?X-Amz-Signature=1", "https://host/a.tar"),
        ("hf://datasets/lab/cats@main", "hf://datasets/lab/cats@main"),
        ("/home/jane/photos/", "photos"),
        ("Qwen/Qwen3-8B", "Qwen/Qwen3-8B"),
    ],
)
def test_a_public_name_omits_credentials_and_local_folders(location, expected):
    assert public_name(location) == expected
