"""Real files against OpenCV, an independent decoder."""

import io
from pathlib import Path

import cv2
import numpy as np
from PIL import Image, ImageCms

from nextscale.infra.image.pixels import decode

SRGB = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB"))


def test_real_files_decode_as_with_opencv(assets: Path) -> None:
    """OpenCV turns images upright, but ignores colour profiles, which LittleCMS applies here."""
    num_compared = num_converted = 0
    for path in sorted((assets / "images").iterdir()):
        data = path.read_bytes()
        if len(data) > 400_000:
            continue  # Large files would make the test slow.
        expected = cv2.imdecode(np.frombuffer(data, np.uint8), cv2.IMREAD_COLOR_RGB)
        image = decode(data)
        assert image.rgb.shape == expected.shape
        if image.hdr or image.mode == "RGBA":
            continue
        with Image.open(io.BytesIO(data)) as file:
            profile = file.info.get("icc_profile")
        if profile:
            source = ImageCms.ImageCmsProfile(io.BytesIO(profile))
            converted = ImageCms.profileToProfile(Image.fromarray(expected), source, SRGB, 1)
            num_converted += not np.array_equal(expected, image.rgb)
            expected = np.asarray(converted)
        # Conversions that change a colour by at most 2 levels are left out.
        assert np.abs(image.rgb.astype(np.int16) - expected).mean() < 1, path.name
        num_compared += 1

    # Enough files were compared, and several of them needed a colour conversion.
    assert num_compared > 25
    assert num_converted > 5
