"""Documents in tars get the right image at each place, or fail alone."""

import base64
import io
import json

from PIL import Image

from nextscale.pipelines.sources.source import Source
from tests.pipelines.sources.source_files import IMAGE_A, IMAGE_B, tar


def page(*names):
    return json.dumps({"texts": ["Hello", *[None] * len(names)], "images": [None, *names]}).encode()


def tiff(*files):
    first, *others = (Image.open(io.BytesIO(data)) for data in files)
    file = io.BytesIO()
    first.save(file, "TIFF", save_all=True, append_images=others)
    return file.getvalue()


def grey_levels(document):
    if isinstance(document, str):
        return document
    files = [base64.b64decode(uri.partition(",")[2]) for uri in document["images"] if uri]
    return [Image.open(io.BytesIO(data)).getpixel((0, 0))[0] for data in files]


def test_images_are_found_by_name_in_order_and_as_frames(put, workspace, index, samples_of):
    members = {
        "named.a.png": IMAGE_A,
        "named.b.png": IMAGE_B,
        "named.json": page("b.png", "named.a.png"),
    }
    members |= {"ordered.json": page("x", "y"), "ordered.10.png": IMAGE_A, "ordered.9.png": IMAGE_B}
    members |= {
        "urls.json": page("x/0.png", "y/0.png"),
        "urls.0.png": IMAGE_A,
        "urls.1.png": IMAGE_B,
    }
    members |= {"frames.json": page("page_0", "page_1"), "frames.tiff": tiff(IMAGE_A, IMAGE_B)}
    members |= {
        "short.json": page("page_0"),
        "short.tiff": tiff(IMAGE_A, IMAGE_B),
        "lone.png": IMAGE_A,
    }
    source = Source(name="s", kind="webdataset", media="web", path=put({"0.tar": tar(members)}))
    documents = samples_of(source, index(workspace, source))
    assert {key: grey_levels(document) for key, document in documents.items()} == {
        "0.tar/named": [20, 10],
        "0.tar/ordered": [20, 10],
        "0.tar/urls": [10, 20],
        "0.tar/frames": [10, 20],
        "0.tar/short": "load:bad_document",
        "0.tar/lone": "index:no_document",
    }


def test_a_conversation_gets_the_image_beside_it(put, workspace, index, samples_of):
    turns = [{"from": "human", "value": "<image>What is it?"}, {"from": "gpt", "value": "Grey."}]
    root = put(
        {"0.tar": tar({"0.json": json.dumps({"conversations": turns}).encode(), "0.png": IMAGE_B})}
    )
    source = Source(name="s", kind="webdataset", media="conversation", path=root)
    [chat] = samples_of(source, index(workspace, source)).values()
    assert grey_levels(chat) == [20]
