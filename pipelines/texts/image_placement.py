"""Put a row's images into its messages, at their placeholders."""

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.formats import placeholders
from nextscale.pipelines.sources.formats.placeholders import NUMBERED_IMAGE, find_outside_code
from nextscale.pipelines.texts.message import (
    NEXT_IMAGE,
    Message,
    MessageImage,
    join_texts,
    unsupported_error,
)

# This adds a bare `<img>`, which also appears in sentences about HTML.
_IMAGE_PLACEHOLDER = rf"{placeholders.IMAGE}|<img>(?!(?:[^<>\s]*|<[^<>]*>)</img>)"
# Unless a word such as "tag" follows, the sentence is about an image and not about the placeholder.
_MEANT_AS_IMAGE = (
    rf"(?:{placeholders.IMAGE})(?! +(?:tag|element|token|placeholder|mark|mean|is an? )\w*)"
)
_IMAGE_PATH = re.compile(r"<img>([^<>\s]+)</img>")  # Qwen-VL writes the path into the text.
# Restricts a placeholder to the start or end of a line, where it is not a word in a sentence.
_AT_LINE_EDGE = r"^ *(?:{0})(?! +[a-z])|(?:(?<=[.?!:>]) *|(?<=\S))(?:{0})(?= *(?:$|<))"


def place_images(messages: list[Message], images: list[MessageImage]) -> list[Message]:
    """Insert the images from a row's image column into its messages.

    The positions come from content parts with an index, from numbered placeholders such as
    ``<image 2>``, or from plain placeholders. Without any, images precede the first question.

    Raises:
        TextError: If the placeholders do not match the images, or stand for video or audio.
    """
    messages = [join_texts(message) for message in messages]
    parts = [part for message in messages for part in message.parts]
    image_parts = [part for part in parts if isinstance(part, MessageImage)]
    texts = [part for part in parts if isinstance(part, str)]
    has_marks = any(map(placeholders.ANY_MEDIUM.search, texts))
    if not images and not image_parts and not has_marks:
        return messages
    if image_parts and all(image.number is not None for image in image_parts):
        return [_place_by_index(message, images) for message in messages]
    if image_parts == images:  # The column only repeats the images in the messages.
        images = []

    # XTuner gives an image as a content part, and also marks its position in the text.
    marks = (_find_placeholders(text, _IMAGE_PLACEHOLDER, strict=True) for text in texts)
    has_named_parts = image_parts and all(image.name for image in image_parts)
    if has_named_parts and not images and sum(map(len, marks)) == len(image_parts):
        return place_images([_without_images(message) for message in messages], image_parts)

    numbers = []
    for text in texts:
        numbers += [int(match[1]) for match in find_outside_code(text, NUMBERED_IMAGE)]
    if numbers:
        first_number = 0 if 0 in numbers else 1
        num_images = max(len(images), len(image_parts))
        num_images += sum(len(_IMAGE_PATH.findall(text)) for text in texts)
        if max(numbers) - first_number >= num_images:
            counts = f"`<image {max(numbers)}>`, but {num_images} images"
            raise TextError("has_images", f"the chat has {counts}: check `images_column`")
        # If the images have other positions, the numbered placeholders merely refer to them.
        has_plain = any(_find_placeholders(text, _IMAGE_PLACEHOLDER, strict=True) for text in texts)
        if images and not image_parts and not has_plain:
            return _place_by_number(messages, dict(enumerate(images, start=first_number)))

    if not images and NEXT_IMAGE not in image_parts and not has_marks:
        return messages
    for name, pattern in (("<video>", placeholders.VIDEO), ("<audio>", placeholders.AUDIO)):
        if any(_find_placeholders(text, pattern, strict=True) for text in texts):
            raise unsupported_error("a message", name)
    return _place_in_order(messages, images, texts, image_parts)


def _without_images(message: Message) -> Message:
    parts = tuple(part for part in message.parts if not isinstance(part, MessageImage))
    return replace(message, parts=parts)


def _place_in_order(
    messages: list[Message],
    images: list[MessageImage],
    texts: list[str],
    image_parts: list[MessageImage],
) -> list[Message]:
    """Fill the slots for images in a chat, such as ``<image>`` placeholders, from first to last.

    If the chat has no slots, all images are inserted before the first user message's text.

    Args:
        messages: The chat.
        images: The images to insert.
        texts: All text parts of the messages.
        image_parts: All image parts that the messages already have, including empty slots.

    Raises:
        TextError: If the numbers of slots and images differ.
    """
    # If the counts agree, every `<image>` is a slot. Otherwise, some may be words in a sentence.
    num_mentions = sum(
        len(_find_placeholders(text, _IMAGE_PLACEHOLDER, strict=False)) for text in texts
    )
    # With `strict`, an `<image>` in code or inside a sentence stays text.
    strict = image_parts.count(NEXT_IMAGE) + num_mentions != len(images)
    parts_by_message = []
    for message in messages:
        parts: list[Any] = []
        for part in message.parts:
            parts += _split_at_images(part, strict=strict)
        parts_by_message.append(parts)

    # Placeholders inside sentences still count if they evidently stand for images. The chat then
    # fails below, rather than being trained on with misplaced or missing images.
    num_slots = sum(parts.count(NEXT_IMAGE) for parts in parts_by_message)
    if images and not num_slots and num_mentions > 1:
        num_slots = num_mentions
    if not images and not image_parts and not num_slots:
        num_slots = sum(len(find_outside_code(text, _MEANT_AS_IMAGE)) for text in texts)

    question = _first_user_message(messages)
    if images and question is not None and not num_slots:
        parts_by_message[question] = [NEXT_IMAGE] * len(images) + parts_by_message[question]
    elif num_slots != len(images):
        counts = f"{num_slots} times `<image>`, but {len(images)} images"
        raise TextError("has_images", f"the chat has {counts}: check `images_column`")

    remaining_images = iter(images)
    filled_messages = []
    for message, parts in zip(messages, parts_by_message, strict=True):
        filled = tuple(next(remaining_images) if part == NEXT_IMAGE else part for part in parts)
        filled_messages.append(replace(message, parts=filled))
    return filled_messages


def _first_user_message(messages: list[Message]) -> int | None:
    """Return the index of the first message with the role "user", or None."""
    return next((i for i, message in enumerate(messages) if message.role == "user"), None)


def _place_by_number(messages: list[Message], images: dict[int, MessageImage]) -> list[Message]:
    """Put each image at its first ``<image N>``, and all other images before the first question."""
    unplaced = dict(images)
    new_messages = []
    for message in messages:
        parts: list[Any] = []
        for part in message.parts:
            if isinstance(part, str):
                # This removes each image that it inserts from `unplaced`.
                parts += _fill_numbered_placeholders(part, unplaced)
            else:
                parts.append(part)
        new_messages.append(replace(message, parts=tuple(parts)))

    index = _first_user_message(messages) or 0
    question = new_messages[index]
    new_messages[index] = replace(question, parts=(*unplaced.values(), *question.parts))
    return new_messages


def _fill_numbered_placeholders(
    text: str, unplaced: dict[int, MessageImage]
) -> list[str | MessageImage]:
    """Split a text at each ``<image N>``, and move image N from ``unplaced`` to this position.

    A later placeholder for the same image becomes the words "image N".
    """
    matches = find_outside_code(text, NUMBERED_IMAGE)
    if not matches:
        return [text] if text else []

    parts: list[str | MessageImage] = []
    pending_text = ""
    position = 0
    for match in matches:
        pending_text += text[position : match.start()]
        position = match.end()
        image = unplaced.pop(int(match[1]), None)
        if image is None:
            pending_text += f"image {match[1]}"
        else:
            parts += [pending_text.strip("\n "), image]
            pending_text = ""
    pending_text += text[position:]
    parts.append(pending_text.strip("\n "))
    return [part for part in parts if part != ""]


def _place_by_index(message: Message, images: list[MessageImage]) -> Message:
    """Replace each image part by the image that its index selects. Raises TextError if invalid."""
    parts = list(message.parts)
    for position, part in enumerate(parts):
        if isinstance(part, MessageImage):
            if part.number is None or part.number not in range(len(images)):
                raise TextError("no_image", f"there is no image with the index {part.number!r}")
            parts[position] = images[part.number]
    return replace(message, parts=tuple(parts))


def _find_placeholders(text: str, pattern: str, *, strict: bool) -> list[tuple[int, int]]:
    """Return the (start, end) of each match of a placeholder pattern such as ``<image>``.

    With ``strict``, matches in code or in the middle of a sentence are skipped as mere mentions.
    """
    if not re.search(pattern, text):
        return []
    if strict:
        return [match.span() for match in find_outside_code(text, _AT_LINE_EDGE.format(pattern))]
    return [match.span() for match in re.finditer(pattern, text)]


def has_placeholder(text: str) -> bool:
    """Return whether a text has an image placeholder, such as ``<image>`` or ``<image 1>``."""
    return bool(
        _find_placeholders(text, _IMAGE_PLACEHOLDER, strict=True)
        or find_outside_code(text, NUMBERED_IMAGE)
    )


def _split_at_images(part: Any, *, strict: bool) -> Iterator[Any]:
    """Split a text into texts and images at each ``<image>`` and ``<img>path</img>``.

    Spaces and line breaks around the images are dropped. With ``strict``, a placeholder in code or
    in the middle of a sentence remains text. A part that is not a string is yielded unchanged.
    """
    if not isinstance(part, str):
        yield part
        return

    spans = _find_placeholders(part, _IMAGE_PLACEHOLDER, strict=strict)
    images = [(start, end, NEXT_IMAGE) for start, end in spans]
    for match in _IMAGE_PATH.finditer(part):
        path = match[1]
        if "." in path:
            images.append((match.start(), match.end(), MessageImage(path)))
    if not images:
        yield part
        return

    position = 0
    for start, end, image in sorted(images):
        text = part[position:start].strip("\n ")
        if text:
            yield text
        yield image
        position = end
    last_text = part[position:].strip("\n ")
    if last_text:
        yield last_text
