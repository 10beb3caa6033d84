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

MARK = "<image>"
_MARKS = re.compile("<(image|video|audio)>")  # LLaMA-Factory stops if one of them has no file


def to_messages(segments: Sequence[dict[str, Any]], is_conversation: bool) -> list[Message]:
    """Return the segments of a document as `MESSAGES`, in their order.

    In a page, the user shows images and the assistant writes the texts. An empty message is added
    where a page would not start with the user, or not end with the assistant.
    """

    def role_of(segment: dict[str, Any]) -> str:
        is_image = segment["kind"] == "image"
        if is_conversation:
            return str(SPEAKERS[segment["role"]] if is_image else segment["role"])
        return "user" if is_image else "assistant"

    messages: list[Message] = []
    for before, segment in zip([None, *segments], segments, strict=False):
        role = role_of(segment)
        # As in the tokens of a document, a text after a text starts a new message.
        if not before or role != role_of(before) or segment["kind"] == before["kind"] == "text":
            messages.append({"role": role, "content": [], "weight": 0})
        messages[-1]["content"].append({"type": segment["kind"], "text": segment["text"]})
        messages[-1]["weight"] |= role == "assistant" and segment["loss"]
    if not is_conversation:
        empty = {"content": [{"type": "text", "text": ""}], "weight": 0}
        first = [{"role": "user"} | empty] * (messages[0]["role"] != "user")
        last = [{"role": "assistant"} | empty] * (messages[-1]["role"] != "assistant")
        messages = [*first, *messages, *last]
    return messages


def without_marks(messages: Sequence[Message]) -> list[Message]:
    """Escape `MARK` in texts, which the processors of LLaVA and SmolVLM would take for an image."""

    def escape(part: dict[str, Any]) -> dict[str, Any]:
        return part | {"text": part["text"] and part["text"].replace(MARK, "&lt;image&gt;")}

    return [message | {"content": [*map(escape, message["content"])]} for message in messages]


def with_marks(messages: Sequence[Message]) -> list[Message]:
    """Return messages whose content is one text, with a `MARK` for each image."""

    def text_of(part: dict[str, Any]) -> str:
        return MARK if part["type"] == "image" else _MARKS.sub(r"&lt;\1&gt;", part["text"])

    return [
        message | {"content": "".join(map(text_of, message["content"]))} for message in messages
    ]


def as_page(messages: Sequence[Message], paths: Sequence[str]) -> dict[str, list[str | None]]:
    """Return the two lists of OBELICS, with a text or the path of an image at each place."""
    parts = (part for message in messages for part in message["content"])
    texts, remaining = [part["text"] for part in parts if part["text"] != ""], iter(paths)
    return {"texts": texts, "page_images": [None if text else next(remaining) for text in texts]}
