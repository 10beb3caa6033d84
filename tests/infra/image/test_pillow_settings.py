"""Formats that are decoded, and the settings of Pillow."""

import base64
import io
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from PIL import Image, ImageFile

from nextscale.infra.image.arrays import DecodeError
from nextscale.infra.image.pillow_settings import FORMATS
from nextscale.infra.image.pixels import decode

# pillow-heif wrote this image of 64 x 48 pixels, whose corners are red, black, green and blue.
HEIF = (
    r"c-muNV30{GsVvAy&8%Pmg51nBLl8SRGck>UfpLFsYDppk1Sn>t<P<^K3<a6VB@Af5Br_*J8N_gLU|?ck1hE(&Lue"
    r"qF3lswarUtl(3J_alX6B`Vc_3L)ASV^945%ifEZL9&Nstkw#I+(5temePvm}=Rs*>SfW<gN_kiM5$kem;s%Yk~G8"
    r"Cf`h%y||dMRFe){`~*(gMopcIRU6c+<}pY@&A920%ouZW}uQ?Ob&@aIV~qfMpTIjECLFf?#4{HZqCTd#sU&c0TC<"
    r";NkHWsE{q3@B@8$w0BsRY&d({zOU|hPit{qCH2{S~GK&jRq5gG%VvXdS!~!TA<az@r4Gx9>|Nno0hK4{vW<@4Qke"
    r"P!6<Q0j`f?QZ+FfuT*HZn1@wgA~unMJ8-P;tKGl;UJ?=z~l=nVXUbil&(wjO#fcC|kJye=xuP?>{N|Ox``A<xkD0"
    r"?pVP6RrUXe{#3i*n{)U7+4jD-OaJ#F?rr=ZS?qsYwaVpw_9Fe}yxPOghZIlAAOBWmnz26q*}Tc+ou}{2tzD3-+<t"
    r"1F;=j9F?21b!K9|`VAe(7C)tfimUiq)Xy3R=V%AW4sxAzIU{=R48D#+w1%etl3Vk$EWk6lH@&!0{V4$gkS7-3+8#"
    r"Hp_@gBFm-!NABU1PXSb2iPEf0sxuZo(K"
)


def test_formats_of_cameras_and_browsers_are_supported() -> None:
    """AVIF depends on how Pillow was built, and HEIF on the package pillow-heif."""
    assert {"JPEG", "PNG", "WEBP", "GIF", "TIFF", "AVIF", "JPEG2000"} <= set(FORMATS)


def test_a_heif_image_is_decoded_with_its_colours() -> None:
    pytest.importorskip("pillow_heif")
    image = decode(zlib.decompress(base64.b85decode(HEIF)))
    assert (image.format, image.width, image.height, image.hdr) == ("HEIF", 64, 48, False)

    # The embedded image has a red, a black, a green and a blue corner.
    corners = [image.rgb[y, x].tolist() for y in (5, 40) for x in (5, 60)]
    for corner, colour in zip(
        corners, ([255, 0, 0], [0, 0, 0], [0, 255, 0], [0, 0, 255]), strict=True
    ):
        assert corner == pytest.approx(colour, abs=3)


def test_the_wrong_colour_range_of_sony_cameras_is_ignored(photos: Path) -> None:
    """Some Sony cameras mark HEIF images as limited, although they have the full range."""
    pillow_heif = pytest.importorskip("pillow_heif")
    buffer = io.BytesIO()
    image = pillow_heif.from_pillow(Image.open(photos / "coffee.png").resize((96, 64)))
    colours = {"color_primaries": 1, "transfer_characteristics": 13, "matrix_coefficients": 5}
    image.save(buffer, full_range_flag=1, **colours)
    correct = buffer.getvalue()
    # Clear the full-range bit after the matrix coefficients, and then add Sony's brand.
    limited = correct.replace(b"\0\5\x80", b"\0\5\0", 1)
    brand = limited.index(b"ftyp") + 12
    sony = limited[:brand] + b"SHIF" + limited[brand + 4 :]
    # The wrong range changes the colours, unless the file has Sony's brand.
    assert np.abs(decode(limited).rgb.astype(int) - decode(correct).rgb).mean() > 5
    np.testing.assert_array_equal(decode(sony).rgb, decode(correct).rgb)


def test_global_pillow_settings_are_ignored_and_left_unchanged(
    photos: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = (photos / "coffee.png").read_bytes()
    expected = np.asarray(Image.open(io.BytesIO(data)))
    # With these settings, Pillow would reject the photo for its size and accept truncated files.
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 10)
    monkeypatch.setattr(ImageFile, "LOAD_TRUNCATED_IMAGES", True)
    with ThreadPoolExecutor(4) as pool:
        for image in pool.map(decode, [data] * 12):
            np.testing.assert_array_equal(image.rgb, expected)
    with pytest.raises(DecodeError, match="ends before"):
        decode(data[: len(data) // 2])
    assert (Image.MAX_IMAGE_PIXELS, ImageFile.LOAD_TRUNCATED_IMAGES) == (10, True)
