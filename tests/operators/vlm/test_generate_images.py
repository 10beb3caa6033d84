"""Generated images: the request, where the images are written, and rows that fail alone."""

import base64
import json
from pathlib import Path
from typing import Any

import pyarrow as pa

from nextscale.infra.schema import ERROR_TYPE, WORKSPACE
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.accounting import take_used
from nextscale.operators.vlm.generate_images import GenerateImages


def image_of(body: dict[str, Any]) -> bytes:
    """What the server returns as an image."""
    return f"image of {body['prompt']}".encode()


def reply(body: dict[str, Any]) -> tuple[int, dict[str, str], bytes]:
    if body["prompt"] == "forbidden":
        return 400, {}, b'{"error": {"message": "safety system"}}'
    if body["prompt"] == "link":
        return 200, {}, b'{"data": [{"url": "http://localhost/1.png"}]}'
    encoded = base64.b64encode(image_of(body)).decode()
    answer = json.dumps({"data": [{"b64_json": encoded}]})
    return 200, {"Content-Type": "application/json"}, answer.encode()


def test_each_caption_becomes_an_image_in_the_workspace(chat_server: Any, tmp_path: Path) -> None:
    # The server rejects "forbidden", and answers "link" with a URL instead of an image.
    captions = ["a red cup", "forbidden", None, "a cat", "link", "failed before"]
    failed = {"stage": "index", "type": "bad_text", "message": ""}
    num_rows = len(captions)
    batch = pa.table(
        {
            "uri": ["prompts.parquet"] * num_rows,
            "offset": pa.array(range(num_rows), pa.int64()),
            "length": pa.nulls(num_rows, pa.int64()),
            "caption": captions,
            "error": pa.array([None] * (num_rows - 1) + [failed], ERROR_TYPE),
        }
    )
    chat_server.default = reply
    settings = {"base_url": chat_server.url, "model": "painter", "max_retries": 0}
    operator = GenerateImages(**settings, options={"seed": 3}, workspace=str(tmp_path))
    # Reset the usage counters.
    take_used()
    table = operator(batch)

    assert take_used()["generated_images"] == 2  # Only successful images are billed.
    errors = [error and error["type"] for error in table["error"].to_pylist()]
    assert errors == [None, "http_400", "no_caption", None, "bad_response", "bad_text"]
    # The row without a caption and the row that failed before are not requested.
    assert len(chat_server.requests) == 4
    assert {*chat_server.paths} == {"/v1/images/generations"}
    request = {"model": "painter", "size": "1024x1024"}
    assert len({sent["seed"] for sent in chat_server.requests}) == 4
    assert all(sent.items() >= request.items() for sent in chat_server.requests)

    # A successful row points to its image in the workspace, and a failed row keeps its URI.
    for row, location in enumerate(table.select(["uri", "offset", "length"]).to_pylist()):
        if errors[row] is None:
            uri = location["uri"].removeprefix(WORKSPACE)
            data = Storage(str(tmp_path)).read(uri, location["offset"], location["length"])
            assert data == image_of({"prompt": captions[row]})
            [image] = table["downloads"][row].as_py()
            assert {name: image[name] for name in location} == location
        else:
            assert location["uri"] == "prompts.parquet"
