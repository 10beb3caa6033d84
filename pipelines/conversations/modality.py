"""The conversation modality: chats with images, in the layout of `operators.web.web_page`."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.texts.message import Message, MessageImage
from nextscale.pipelines.texts.modality import Chats
from nextscale.pipelines.web.modality import Interleaved


class Conversations(Chats, Interleaved):
    """Chats with images. The split key is the first image, so its chats stay in one split."""

    name = "conversation"
    plural = "conversations"
    heading = "Conversations"
    recipe = "nextscale.pipelines.conversations.recipe:ConversationRecipe"
    starter = Path(__file__).with_name("starter.yaml")
    example = "messages"
    split_key_sql = f"coalesce({Interleaved.files_sql}[1], sha256)"

    def columns(self, source: Source) -> tuple[str, ...]:
        return (*source.text_columns, source.images_column)

    def parse_messages(self, messages: Sequence[Message]) -> dict[str, Any]:
        """Flatten a chat into four parallel lists, with one position for each text or image.

        Raises:
            TextError: If a message other than a system prompt is empty.
        """
        for number, message in enumerate(messages):
            contents = (part.strip() if isinstance(part, str) else part for part in message.parts)
            if not any(contents) and message.role != "system":
                raise TextError("bad_messages", f"message {number} is empty")

        parts = [(message, part) for message in messages for part in message.parts]
        content: dict[str, Any] = {
            "texts": [None if isinstance(part, MessageImage) else part for _, part in parts],
            "images": [part.name if isinstance(part, MessageImage) else None for _, part in parts],
            "roles": [message.role for message, _ in parts],
            "losses": [message.has_loss for message, _ in parts],
        }
        if any(message.has_pixels for message in messages):
            content["coordinates"] = "pixels"
        return content
