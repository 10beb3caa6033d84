"""An earlier project in the current folder, and the server of its recipes."""

import pytest

from tests.upgrades.earlier_workspace import unpack
from tests.upgrades.stand_in import StandIn


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    with StandIn().serving() as stand_in:
        yield stand_in


@pytest.fixture
def format_number():
    return 7


@pytest.fixture
def facts(server, format_number, tmp_path, monkeypatch):
    """Unpack the project into the current folder, and return what the earlier code has recorded."""
    monkeypatch.chdir(tmp_path)
    return unpack(tmp_path, server.url, format_number)
