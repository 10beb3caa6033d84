"""Metadata in the places where generators write them."""

import io

import pyarrow as pa
import pytest
from PIL import Image
from PIL.PngImagePlugin import PngInfo

from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.generated import Generated

IPTC = "<Iptc4xmpExt:DigitalSourceType>http://cv.iptc.org/newscodes/digitalsourcetype/{}</…>"
WEBUI = "a fox\nSteps: 20, Sampler: Euler a, CFG scale: 7"


def png(key, text):
    chunks = PngInfo()
    chunks.add_itxt(key, text, zip=True)
    return "PNG", {"pnginfo": chunks}


def user_comment(text):
    exif = Image.Exif()
    exif.get_ifd(0x8769)[0x9286] = b"UNICODE\0" + text.encode("utf-16-be")
    return "JPEG", {"exif": exif}


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        (("JPEG", {"xmp": IPTC.format("trainedAlgorithmicMedia").encode()}), "iptc"),
        (
            png("XML:com.adobe.xmp", IPTC.format("compositeWithTrainedAlgorithmicMedia")),
            "iptc_edited",
        ),
        (("WEBP", {"xmp": IPTC.format("digitalCapture").encode()}), None),
        (png("parameters", WEBUI), "stable_diffusion_webui"),
        (user_comment(WEBUI), "stable_diffusion_webui"),
        (png("prompt", '{"3": {"class_type": "KSampler"}}'), "comfyui"),
        (png("Software", "NovelAI"), "novelai"),
        (png("Description", "Steps to a sampler, drawn with NovelAI in mind"), None),
        (("JPEG", {}), None),
    ],
)
def test_generated_images_are_recognised_by_their_metadata(file, expected):
    """`expected` names the generator or the standard that the metadata reveals, if any."""
    image_format, save_options = file
    data = io.BytesIO()
    Image.new("RGB", (8, 8)).save(data, image_format, **save_options)
    batch = pa.table({"bytes": [data.getvalue()], "error": pa.nulls(1, ERROR_TYPE)})
    assert Generated()(batch)["generated"].to_pylist() == [expected]
