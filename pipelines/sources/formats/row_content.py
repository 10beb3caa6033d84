"""The content of a row of a table as one JSON object: a text, a chat or a document with images."""

import json
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any

from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.formats.messages import (
    CONTEXT,
    Image,
    Message,
    chat_columns,
    image_columns,
    read_messages,
)
from nextscale.pipelines.sources.formats.metadata import parse_json
from nextscale.pipelines.sources.source import Source

VIDEO_IDS = ("video_id", "id")  # of a document whose images are times in a video
_TIME = re.compile(r"\d+(\.\d+)?")


def content_columns(source: Source, names: Collection[str]) -> list[str]:
    """Return those of the columns that contain the sample. All others are metadata."""
    if source.media != "web" and (chat := chat_columns(source, names)):
        wanted = (*source.media_columns, *chat, *image_columns(source, names))
        return [name for name in names if name in wanted]
    return [name for name in names if name in source.media_columns]


def context_columns(source: Source, names: Collection[str]) -> list[str]:
    """Return the columns of the metadata that `sample_bytes` also reads."""
    if source.media == "web":
        return [name for name in (source.video_column, *VIDEO_IDS) if name in names]
    wanted = (source.input_column, *CONTEXT) if chat_columns(source, names) else ()
    return [name for name in wanted if name in names]


def sample_bytes(source: Source, values: Mapping[str, Any]) -> bytes:
    """Return a row as `operators.text.text_probe` or `operators.web.web_page` expects it.

    ``ignored`` lists the unknown fields of messages. Raises TextError for a row without content.
    Operators check the roles, texts and images.
    """
    if source.media == "web":
        return _document_bytes(source, values)
    messages = read_messages(source, values)
    if messages is not None:
        ignored = sorted({name for message in messages for name in message.ignored})
        convert = _conversation if source.media == "conversation" else _chat
        return _to_json(convert(messages) | ({"ignored": ignored} if ignored else {}))
    if source.media == "text" and (text := values.get(source.text_column)) is not None:
        return _to_json({"text": text})
    option = "text_column" if source.media == "text" else "messages_column"
    raise TextError(
        "no_text",
        f"the row has none of {', '.join(source.text_columns)}. Set `{option}`, or "
        f"`prompt_column` and `response_column`, to some of {', '.join(values)[:100]}",
    )


def _chat(messages: Sequence[Message]) -> dict[str, Any]:
    def content(parts: tuple[Any, ...]) -> Any:
        return next((part for part in parts if not isinstance(part, str)), "".join(map(str, parts)))

    return {
        "messages": [
            {"role": m.role, "content": content(m.parts)} | ({} if m.has_loss else {"loss": False})
            for m in messages
        ]
    }


def _conversation(messages: Sequence[Message]) -> dict[str, Any]:
    for number, message in enumerate(messages):
        is_empty = not any(p.strip() if isinstance(p, str) else p for p in message.parts)
        if is_empty and message.role != "system":
            raise TextError("bad_messages", f"message {number} is empty")
    parts = [(message, part) for message in messages for part in message.parts]
    return {
        "texts": [None if isinstance(part, Image) else part for _, part in parts],
        "images": [part.name if isinstance(part, Image) else None for _, part in parts],
        "roles": [message.role for message, _ in parts],
        "losses": [message.has_loss for message, _ in parts],
    }


def _to_json(sample: Mapping[str, Any]) -> bytes:
    try:
        return json.dumps(sample, ensure_ascii=False).encode("utf-8")
    except UnicodeEncodeError:
        raise TextError("bad_text", "the text contains half a surrogate pair") from None


def _document_bytes(source: Source, values: Mapping[str, Any]) -> bytes:
    if source.texts_column not in values and "text_list" in values and "image_info" in values:
        values = _parse_mmc4(source, values["text_list"], values["image_info"])
    lists = []
    for name in (source.texts_column, source.images_column):
        value = values.get(name)
        if value is None:
            names = ", ".join(values)[:100]
            raise TextError("no_document", f"the row has no `{name}`, but {names}")
        if isinstance(value, bytes | str):
            with suppress(ValueError):
                value = parse_json(value if isinstance(value, str) else value.decode())
        if name == source.images_column and isinstance(value, list):
            value = [_frame_name(source, values, item) or item for item in value]
        if not isinstance(value, list) or any(not isinstance(v, str | None) for v in value):
            raise TextError("bad_document", f"`{name}` is not a list of texts and nulls")
        lists.append(value)
    texts, images = lists
    if len(texts) != len(images):
        counts = f"{len(texts)} texts and {len(images)} images"
        raise TextError("bad_document", f"the lists have different lengths: {counts}")
    return _to_json({"texts": texts, "images": images})


def _frame_name(source: Source, values: Mapping[str, Any], image: Any) -> str | None:
    """Return ``video#t=12.5`` if an image is a time in the row's video, as in OmniCorpus-YT."""
    videos = (values[name] for name in context_columns(source, values))
    video = next((video for video in videos if isinstance(video, str)), None)
    return f"{video}#t={image}" if video and _TIME.fullmatch(str(image)[:20]) else None


def _parse_mmc4(source: Source, texts: Any, images: Any) -> dict[str, list[str | None]]:
    """Return both lists of a document of MMC4 (W. Zhu et al., arXiv:2304.06939).

    Each image is placed before the sentence that it was matched to. Raises TextError.
    """
    try:
        places = sorted((image["matched_text_index"], image["raw_url"]) for image in images)
        parts: list[tuple[str | None, str | None]] = []
        for number, text in enumerate(texts):
            parts += [(None, url) for place, url in places if place == number]
            parts.append((text, None))
    except (KeyError, TypeError):
        message = "`image_info` is not a list with `matched_text_index` and `raw_url`"
        raise TextError("bad_document", message) from None
    return {
        source.texts_column: [text for text, _ in parts],
        source.images_column: [url for _, url in parts],
    }
