"""Documents of conversations with images (paper, sections 5.1 and 6.4)."""

import json
from dataclasses import dataclass
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.operators.image.coordinates import Unit, move_coordinates
from nextscale.operators.text.text_probe import TextError
from nextscale.operators.web.web_document import WebDocument, read_file
from nextscale.operators.web.web_page import parse, wanted_images


@dataclass(frozen=True)
class ConversationDocument(WebDocument):
    """Write a document for each conversation. Only the assistant's texts and images have loss.

    Images of the user are conditions, and images of the assistant are targets. The texts refer to
    the images, so a row fails as ``rejected_image`` unless `WebImages` has kept all of them. Other
    types of row errors are ``no_response``, ``unsupported`` for an image in a system message, and
    the error types of `WebDocument`, `LevelImage` and `move_coordinates`.
    """

    task: ClassVar[str] = "conversation"
    version: ClassVar[int] = 4

    # Unit of boxes and points in the texts, if their notation does not define one. Coordinates are
    # adjusted to the cropped image, unless this is `ignore`.
    coordinates: Unit = "auto"

    def _segments(
        self, sample: pa.Scalar, page: pa.Scalar, images: pa.Scalar, page_images: pa.Scalar
    ) -> list[dict[str, Any]]:
        """Return a conversation's text and image segments. A DecodeError fails its row.

        Args:
            sample: The sample's id.
            page: The conversation as JSON (see `web_page`).
            images: The verdict of `WebImages` on each image.
            page_images: The image files.
        """
        # A place is an image's index in the conversation. The texts may refer to any image, so none
        # may be left out.
        verdicts = {image["place"]: image for image in images.as_py()}
        for verdict in verdicts.values():
            if not verdict["kept"]:
                raise TextError("rejected_image", f"{verdict['name'][:200]}: {verdict['reason']}")

        parts = parse(page.as_py())
        files = {file["place"].as_py(): file for file in page_images.values or ()}
        cropped = {
            name: self._cropper.of_file(read_file(files[place], verdicts[place]))
            for place, name in wanted_images(parts, len(verdicts))
        }
        # Boxes and points in the texts must be converted to the coordinates of the cropped images.
        original_texts = [part.text or "" for part in parts]
        unit = self.coordinates
        if unit != "ignore":
            unit = json.loads(page.as_py()).get("coordinates", unit)
        texts = move_coordinates(original_texts, list(cropped.values()), unit)

        segments: list[dict[str, Any]] = []
        for part, text in zip(parts, texts, strict=True):
            common = {
                "loss": part.role == "assistant" and part.has_loss,
                "sample_id": sample.as_py(),
            }
            if part.image is None:
                segments.append({"kind": "text", "text": text, "role": part.role} | common)
            elif part.role == "system":
                raise TextError("unsupported", "the system message contains an image")
            else:
                role = "target" if part.role == "assistant" else "condition"
                segments.append({"kind": "image", "role": role} | cropped[part.image] | common)

        if not any(segment["loss"] for segment in segments):
            raise TextError("no_response", "none of the messages is a response")
        return segments
