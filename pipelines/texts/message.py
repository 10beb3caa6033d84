"""One message of a chat, whose parts are texts and images."""

from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from nextscale.operators.text.text_probe import TextError


class MessageImage(NamedTuple):
    """An image in a message."""

    # A path, URL or data URI. None stands for an image from the row's image column.
    name: str | None = None
    number: int | None = None  # An index into the image column. None takes the next image.


NEXT_IMAGE = MessageImage()  # A slot for the next image from the row's image column.


@dataclass(frozen=True)
class Message:
    """One message of a chat. Its role and texts are validated later, by the operators."""

    role: Any
    parts: tuple[Any, ...]  # Texts and `MessageImage` objects, in order.
    has_loss: bool = True  # False if the dataset excludes the message from the loss.
    ignored: tuple[str, ...] = ()  # The names of unknown fields, for a warning.
    has_pixels: bool = False  # True if the dataset states that whole coordinates are pixels.


def unsupported_error(place: str, name: str) -> TextError:
    """Return the error for the unsupported feature ``name``. ``place`` says where it was found."""
    return TextError("unsupported", f"{place} has `{name}`, which cannot be trained on")


def join_texts(message: Message) -> Message:
    """Concatenate adjacent strings among the parts of a message."""
    if len(message.parts) == 1:
        return message
    joined: list[Any] = []
    for part in message.parts:
        if joined and isinstance(part, str) and isinstance(joined[-1], str):
            joined[-1] += part
        else:
            joined.append(part)
    return replace(message, parts=tuple(joined))
