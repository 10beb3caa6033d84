"""Conversations and web pages as the messages that TRL and LLaMA-Factory read."""

import re
from collections.abc import Sequence
from typing import Any

import pyarrow as pa

from nextscale.tokenize_offline.chats import SPEAKERS

Message = dict[str, Any]

_PART = pa.struct([("type", pa.string()), ("text", pa.string())])
MESSAGES = pa.list_(
    pa.struct([("role", pa.string()), ("content", pa.list_(_PART)), ("weight", pa.int32())])
)
"""Typed content, as in TRL. ``weight`` is 1 for a message with loss, as in OpenAI's format."""

IMAGE_PLACEHOLDER = "<image>"
# LLaMA-Factory stops if a text contains such a placeholder without a matching file.
_PLACEHOLDERS = re.compile("<(image|video|audio)>")


def to_messages(segments: Sequence[dict[str, Any]], *, is_conversation: bool) -> list[Message]:
    """Convert the text and image segments of a document to chat messages (see `MESSAGES`).

    A conversation keeps its roles. In a web page, the user shows the images and the assistant
    writes the texts. Empty messages make a page start with the user and end with the assistant.
    """

    def role_of(segment: dict[str, Any]) -> str:
        if is_conversation:
            return _speaker_of(segment)
        return "user" if segment["kind"] == "image" else "assistant"

    messages: list[Message] = []
    previous_role = None
    previous_kind = None
    for segment in segments:
        role = role_of(segment)
        kind = segment["kind"]
        # As in tokenization, a text that directly follows a text starts a new message.
        if role != previous_role or kind == previous_kind == "text":
            messages.append({"role": role, "content": [], "weight": 0})
        messages[-1]["content"].append({"type": kind, "text": segment["text"]})
        # The weight 1 marks a message that counts in the training loss.
        if role == "assistant" and segment["loss"]:
            messages[-1]["weight"] = 1
        previous_role = role
        previous_kind = kind

    if not is_conversation:
        empty = {"content": [{"type": "text", "text": ""}], "weight": 0}
        if messages[0]["role"] != "user":
            messages.insert(0, {"role": "user"} | empty)
        if messages[-1]["role"] != "assistant":
            messages.append({"role": "assistant"} | empty)
    return messages


def has_masked_answer(segments: Sequence[dict[str, Any]]) -> bool:
    """Return whether the assistant has a text or an image without loss in a conversation."""
    return any(_speaker_of(segment) == "assistant" and not segment["loss"] for segment in segments)


def _speaker_of(segment: dict[str, Any]) -> str:
    """Return the role of the message to which a segment of a conversation belongs."""
    return str(SPEAKERS[segment["role"]] if segment["kind"] == "image" else segment["role"])


def escape_placeholders(messages: Sequence[Message]) -> list[Message]:
    """Escape ``<image>`` in texts, which LLaVA's and SmolVLM's processors take for an image."""

    def escape(part: dict[str, Any]) -> dict[str, Any]:
        if not part["text"]:
            return part
        return part | {"text": part["text"].replace(IMAGE_PLACEHOLDER, "&lt;image&gt;")}

    escaped = []
    for message in messages:
        content = [escape(part) for part in message["content"]]
        escaped.append(message | {"content": content})
    return escaped


def with_placeholders(messages: Sequence[Message]) -> list[Message]:
    """Flatten each message to one text, in which the placeholder ``<image>`` stands for an image.

    Placeholders that the original texts happen to contain are escaped.
    """

    def text_of(part: dict[str, Any]) -> str:
        if part["type"] == "image":
            return IMAGE_PLACEHOLDER
        return _PLACEHOLDERS.sub(r"&lt;\1&gt;", part["text"])

    flattened = []
    for message in messages:
        content = "".join(text_of(part) for part in message["content"])
        flattened.append(message | {"content": content})
    return flattened


def as_page(messages: Sequence[Message], paths: Sequence[str]) -> dict[str, list[str | None]]:
    """Convert a web page's messages to two parallel lists, as in the OBELICS dataset.

    Each position has either a text or the next of the image ``paths``, and None in the other list.
    """
    texts = []
    for message in messages:
        # An image has the text None and stays. Only empty texts are dropped.
        texts += [part["text"] for part in message["content"] if part["text"] != ""]
    remaining_paths = iter(paths)
    images = [None if text else next(remaining_paths) for text in texts]
    return {"texts": texts, "page_images": images}
