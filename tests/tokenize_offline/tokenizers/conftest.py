import pytest

from tests.tokenize_offline.tokenizers.seeded import write_tokenizer


@pytest.fixture(scope="session")
def narrow(tmp_path_factory):
    """Return the section of a recipe for a narrow network with seeded weights, by its name."""
    folder = tmp_path_factory.mktemp("tokenizers")
    return lambda name: write_tokenizer(name, folder)
