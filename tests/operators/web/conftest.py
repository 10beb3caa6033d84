"""Real images for the tests of web pages."""

import io
from pathlib import Path

import pytest
from PIL import Image, ImageFilter


@pytest.fixture(scope="session")
def real_images(photos: Path) -> dict[str, bytes]:
    """Images by name, and a blurred one."""
    files = {file.name: file.read_bytes() for file in photos.glob("*.[jp][pn]g")}
    soft = io.BytesIO()
    Image.open(photos / "chelsea.png").filter(ImageFilter.GaussianBlur(8)).save(soft, "PNG")
    return files | {"soft.png": soft.getvalue()}
