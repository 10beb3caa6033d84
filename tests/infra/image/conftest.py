"""Each file that a test of this folder decodes must also give a correct portable file."""

import pytest

from nextscale.infra.image import decoding
from tests.infra.image.plain_loaders import differences_in_trainer


@pytest.fixture(scope="module", autouse=True)
def _decoded_files_are_portable(request, tmp_path_factory):
    files = {}
    decode_file = decoding.decode_file

    def record(data, *arguments, **options):
        files.setdefault(data, f"file_{len(files)}")
        return decode_file(data, *arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        if not request.module.__name__.endswith("test_portable"):
            patch.setattr(decoding, "decode_file", record)
        yield
    if files:
        named = ((name, data) for data, name in files.items())
        _, differences = differences_in_trainer(named, tmp_path_factory.mktemp("portable"))
        assert not differences
