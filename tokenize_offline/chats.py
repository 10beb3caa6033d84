"""Convert the texts of a document to token segments: plain text, chat messages, document end."""

from collections.abc import Sequence
from typing import Any

from nextscale.infra.image.pixels import DecodeError
from nextscale.tokenize_offline.text import TextTokenizer

ROLES = (None, "system", "user", "assistant")  # None: plain text
SPEAKERS = {"condition": "user", "target": "assistant"}  # of the images of a conversation


def text_segment(ids: list[int], loss: bool, sample_id: str | None) -> dict[str, Any]:
    """Return a text segment with the fields of `schema.TOKEN_SEGMENT`."""
    return {
        "kind": "text",
        "loss": loss,
        "text_ids": ids,
        "sample_id": sample_id,
    }


def as_messages(segments: Sequence[dict[str, Any]], task: str) -> list[dict[str, Any]]:
    """Return the segments of an image's or edit's document, with a role for each text.

    Texts with loss, such as captions and reasoning, are the assistant's. The prompt of a generated
    image is the user's, and loses its loss.
    """
    messages = []
    for index, segment in enumerate(segments):
        if segment["kind"] == "text":
            is_response = segment["loss"] and (task, index) != ("t2i", 0)
            segment = segment | {
                "role": "assistant" if is_response else "user",
                "loss": is_response,
            }
        messages.append(segment)
    return messages


class Transcript:
    """Collects the token segments of a document, with its messages in ChatML.

    A message is ``<|im_start|>role\\n``, its texts and images, ``<|im_end|>`` and ``\\n``, as in
    the templates of Qwen2.5 and Qwen2.5-VL. The parts are encoded separately, as during inference.
    Only the content and the end mark may have loss. Methods raise DecodeError for a message if the
    vocabulary does not support chats.
    """

    def __init__(self, tokenizer: TextTokenizer) -> None:
        self.tokenizer = tokenizer
        self.segments: list[dict[str, Any]] = []
        self._role: str | None = None  # of the open message
        self._last: dict[str, Any] = {}  # the latest text or image

    def add_text(self, text: str, role: str | None, loss: bool, sample_id: str | None) -> None:
        """Append plain text, or the text of a message. A text after a text starts a new message."""
        segment = text_segment(self.tokenizer.encode(text), loss, sample_id)
        self._enter(role, segment)
        if role is None:
            self.segments.append(segment)
        else:
            self._extend(segment["text_ids"], loss)

    def add_image(self, segment: dict[str, Any], role: str | None) -> None:
        """Append an image, which is a part of a message if it has the ``role`` of one."""
        self._enter(role, segment)
        self.segments.append(segment)

    def end_message(self) -> bool:
        """Close the open message, and return whether there was one."""
        is_open, marks = self._role is not None, self.tokenizer.marks
        if is_open and marks is not None:
            self._extend([marks.end], self._last["loss"])
            self._extend(self.tokenizer.encode("\n"), False)
        self._role = None
        return is_open

    def start_answer(self) -> None:
        """Append the header of the assistant's message, which a model continues."""
        self._enter("assistant", text_segment([], False, None))

    def _enter(self, role: str | None, segment: dict[str, Any]) -> None:
        if role != self._role or segment["kind"] == self._last.get("kind") == "text":
            self.end_message()
        self._last = segment
        if role is not None and self._role is None:
            if self.tokenizer.marks is None:
                raise DecodeError("no_turn_marks", "the vocabulary does not support chats")
            self._extend([self.tokenizer.marks.start, *self.tokenizer.encode(f"{role}\n")], False)
        self._role = role

    def _extend(self, ids: list[int], loss: bool) -> None:
        """Append ids. Adjacent texts of one sample with equal loss are one segment."""
        last, sample_id = self.segments[-1] if self.segments else None, self._last["sample_id"]
        if last and (last["kind"], last["loss"], last["sample_id"]) == ("text", loss, sample_id):
            last["text_ids"] += ids
        else:
            self.segments.append(text_segment(ids, loss, sample_id))


def add_end(segments: list[dict[str, Any]], tokenizer: TextTokenizer, is_chat: bool) -> None:
    """Append the end-of-text token to the last segment of a chat or with loss, else as a new one.

    The ``<eoi>`` of a final image then has a token to predict.
    """
    last = segments[-1]
    if last["kind"] == "text" and (last["loss"] or is_chat):
        last["text_ids"].append(tokenizer.end_of_text)
    else:
        segments.append(text_segment([tokenizer.end_of_text], True, None))
