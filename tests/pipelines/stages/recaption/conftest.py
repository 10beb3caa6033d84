"""A project folder in which starters are created offline."""

from pathlib import Path

import pytest

from nextscale.tools.init import init


@pytest.fixture
def starter_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(init, "pin_models", lambda text: text)  # It would contact Hugging Face.
    Path("data").mkdir()
