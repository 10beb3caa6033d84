"""Convert the texts of a document to token segments: plain text, chat messages, document end."""

from typing import Any

from nextscale.infra.image.pixels import DecodeError
from nextscale.tokenize_offline.text import TextTokenizer

ROLES = (None, "system", "user", "assistant")  # None: plain text


def text_segment(ids: list[int], loss: bool, sample_id: str | None) -> dict[str, Any]:
    """Return a text segment with the fields of `schema.TOKEN_SEGMENT`."""
    return {
        "kind": "text",
        "loss": loss,
        "text_ids": ids,
        "schedule": -1,
        "num_scales": 0,
        "sample_id": sample_id,
    }


def add_text(
    segments: list[dict[str, Any]],
    tokenizer: TextTokenizer,
    text: str,
    role: str | None,
    loss: bool,
    sample_id: str | None,
) -> None:
    """Append a text to ``segments``. A text with a role is a chat message in ChatML.

    A message is ``<|im_start|>role\\n``, ``text<|im_end|>`` and ``\\n``, as in Qwen2.5's template.
    The parts are encoded separately, as during inference, and only the second one may have loss.
    Adjacent segments of one sample with equal loss are merged. Raises DecodeError for a message if
    the vocabulary does not support chats.
    """
    if role is None:
        segments.append(text_segment(tokenizer.encode(text), loss, sample_id))
        return
    marks = tokenizer.marks
    if marks is None:
        raise DecodeError("no_turn_marks", "the vocabulary does not support chats")
    header = [marks.start, *tokenizer.encode(f"{role}\n")]
    content = [*tokenizer.encode(text), marks.end]
    line_end = tokenizer.encode("\n")
    for ids, has_loss in ((header, False), (content, loss), (line_end, False)):
        last, kind = segments[-1] if segments else None, ("text", has_loss, sample_id)
        if last and (last["kind"], last["loss"], last["sample_id"]) == kind:
            last["text_ids"] += ids
        else:
            segments.append(text_segment(ids, has_loss, sample_id))


def question(tokenizer: TextTokenizer, text: str) -> list[int]:
    """Return the ids of a user's message and the header of the answer. Raises as `add_text`."""
    segments: list[dict[str, Any]] = []
    add_text(segments, tokenizer, text, "user", False, None)
    add_text(segments, tokenizer, "", "assistant", True, None)
    ids: list[int] = segments[0]["text_ids"]  # up to the first id with loss
    return ids


def add_end(segments: list[dict[str, Any]], tokenizer: TextTokenizer, is_chat: bool) -> None:
    """Append the end-of-text token to the last segment of a chat or with loss, else as a new one.

    The ``<eoi>`` of a final image then has a token to predict.
    """
    last = segments[-1]
    if last["kind"] == "text" and (last["loss"] or is_chat):
        last["text_ids"].append(tokenizer.end_of_text)
    else:
        segments.append(text_segment([tokenizer.end_of_text], True, None))
