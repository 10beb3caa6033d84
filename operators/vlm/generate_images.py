"""Request images from a text-to-image endpoint, and write them to the workspace."""

import base64
import binascii
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.schema import digest, hash_file
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.infra.tables.accounting import USED
from nextscale.operators.columns import append_results
from nextscale.operators.image.blocklist import Blocklist, listed_error
from nextscale.operators.vlm.client import Client, Request
from nextscale.operators.vlm.endpoint import Endpoint, EndpointError
from nextscale.operators.vlm.trial import require_answer
from nextscale.operators.web.download_images import (
    LOCATION,
    DownloadImages,
    move_samples,
    previous_rows,
    write_images,
)

TEST_PROMPT = "A white disc on a blue ground."


@dataclass(frozen=True, kw_only=True)
class GenerateImages(Endpoint):
    """Generate an image for each caption, store it in the workspace, and point the row to it.

    The endpoint must implement OpenAI's images API (``/images/generations``). Row errors have the
    stage ``generate``, and the type no_caption or the type of an `EndpointError`. Raises
    ConfigError for invalid parameters.
    """

    reads: ClassVar[tuple[str, ...]] = (*LOCATION, "caption", "metadata", "error")
    writes: ClassVar[pa.Schema] = DownloadImages.writes
    version: ClassVar[int] = 1
    sends_requests: ClassVar[bool] = True
    not_in_output: ClassVar[tuple[str, ...]] = (*Endpoint.not_in_output, "workspace", "blocklist")

    # URL of the endpoint without `/images/…`, such as `http://localhost:8000/v1`, or a
    # list of the URLs of several servers with the same model.
    base_url: str | tuple[str, ...] = field()
    model: str = field()  # Name of the model on the server.
    # Image width and height in pixels, in the endpoint's notation. With null, the server chooses.
    size: str | None = "1024x1024"
    # Further fields of the request, such as ``quality: high`` or ``seed: 0``.
    options: dict[str, Any] = field(default_factory=dict)
    workspace: str = ""  # Workspace to which the images are written. Set automatically.
    blocklist: Blocklist | None = None  # Listed inputs are never sent. Set automatically.

    def __call__(self, batch: pa.Table) -> pa.Table:
        """Generate missing images. A row keeps its earlier image if its request is unchanged."""
        errors = batch["error"].to_pylist()
        previous = previous_rows(batch)
        captions = batch["caption"].to_pylist()
        inputs = {row: self._inputs(batch, row) for row, error in enumerate(errors) if not error}
        matcher = self.blocklist.open() if self.blocklist else None
        hashes = {row: list(map(hash_file, files)) for row, files in inputs.items()}
        removed = forgotten.find(Storage(self.workspace), chain.from_iterable(hashes.values()))

        requests = {}
        descriptions = {}
        stored_images = {}
        for row in inputs:
            caption = captions[row] or ""
            descriptions[row] = f"request {digest(caption, *hashes[row])}"
            earlier_images = previous[row].get("downloads")
            listed_kind = matcher and matcher.match(batch["metadata"][row].as_py(), (), inputs[row])
            if removed.intersection(hashes[row]):
                errors[row] = forgotten.ERROR  # A removed image must not reach a server again.
            elif earlier_images and earlier_images[0]["message"] == descriptions[row]:
                [stored_images[row]] = earlier_images
            elif listed_kind:
                errors[row] = listed_error(listed_kind)
            elif caption.strip():
                try:
                    requests[row] = self._request(caption, inputs[row])
                except DecodeError as error:
                    errors[row] = _failure(error.type, f"an input image: {error}")
            else:
                errors[row] = _failure("no_caption", "the row has no text from which to generate")

        started_s = time.time()
        images: dict[int, bytes] = {}
        with Client(self, probe=self._test_request()) as client:
            futures = {row: client.submit(request) for row, request in requests.items()}
            for row, future in futures.items():
                result = future.result()
                if isinstance(result, EndpointError):
                    errors[row] = _failure(result.type, result.message)
                else:
                    images[row] = result
        USED["generated_images"] += len(images)

        # The column `downloads` records each image's location, as it does for downloaded images.
        locations = write_images(self.workspace, images.values()) if images else []
        provenance = {
            "status": "ok",
            "unix_s": started_s,
            "url": f"{self.addresses[0]} {self.model}",
        }
        for row, location in zip(images, locations, strict=True):
            stored_images[row] = location | provenance | {"message": descriptions[row]}
        results = [
            [stored_images[row]] if row in stored_images else [] for row in range(len(batch))
        ]
        batch = self._point_to(batch, stored_images)
        return append_results(batch, self.writes, {"downloads": results}, errors)

    def try_servers(self, *, is_other_node: bool = False) -> None:
        """Generate one image on each server. Raises ConfigError with a fix if that fails."""
        request = self._test_request()
        for url in self.addresses:
            at_url = replace(self, base_url=url)
            require_answer(at_url, request, self.model, is_other_node=is_other_node)

    def _body(self, prompt: str) -> dict[str, Any]:
        size = {"size": self.size} if self.size else {}
        return {"prompt": prompt, "model": self.model, **size, **self.options}

    # `GenerateEdits` overrides the remaining methods.
    def _inputs(self, batch: pa.Table, row: int) -> list[bytes]:
        """Return the image files that a row's request contains."""
        return []

    def _request(self, prompt: str, inputs: Sequence[bytes]) -> Request[bytes]:
        return Request("/images/generations", self._body(prompt), read_image)

    def _test_request(self) -> Request[bytes]:
        return self._request(TEST_PROMPT, [])

    def _point_to(self, batch: pa.Table, images: Mapping[int, Mapping[str, Any]]) -> pa.Table:
        """Return the batch with the location of each row's generated image."""
        return move_samples(batch, images)


def read_image(body: Any, _latency_s: float) -> bytes:
    """Return the encoded image in a response. Raises ValueError if it has none."""
    try:
        return base64.b64decode(body["data"][0]["b64_json"])
    except (LookupError, TypeError, binascii.Error):
        raise ValueError(
            "the response contains no image in base64 (some endpoints need "
            "`options: {response_format: b64_json}`)"
        ) from None


def _failure(type_: str, message: str) -> dict[str, str]:
    """Return a row error with the stage ``generate``."""
    return {"stage": "generate", "type": type_, "message": message}
