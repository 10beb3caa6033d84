"""The text modality: plain texts and chats, in the layout of `operators.text.text_probe`."""

import json
from abc import abstractmethod
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import pyarrow as pa

from nextscale.infra.schema import Content
from nextscale.infra.text import decode_text
from nextscale.infra.video.process import VideoProcess
from nextscale.operators.text.text_probe import TextError, hash_text, parse
from nextscale.pipelines.sources.formats.file_types import LIST_ADVICE
from nextscale.pipelines.sources.formats.parquet_schema import (
    WrongSchemaError,
    is_file,
    is_messages,
    is_text,
    item_type,
    metadata_columns,
    require_columns,
)
from nextscale.pipelines.sources.formats.placeholders import strip_end_tokens
from nextscale.pipelines.sources.limits import MAX_ROW_BYTES
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.records import Columns, Errors, Glimpse, Row, failure
from nextscale.pipelines.sources.registry import TABLE_KINDS
from nextscale.pipelines.sources.samples import BARE_SAMPLES
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.texts.json_rows import JsonRows
from nextscale.pipelines.texts.message import Message
from nextscale.pipelines.texts.messages import (
    CONTEXT,
    VERSION,
    chat_columns,
    image_columns,
    read_messages,
)

_HEAD_BYTES = 1 << 20
_MIN_CORPUS_LINES = 4


class Chats(JsonRows):
    """A modality whose rows may be chats (see `messages`). Operators check the roles."""

    settings = ("input_column",)
    # The fields of `Source` that name a column with a whole sample. Error messages suggest them.
    text_options: tuple[str, ...] = ("messages_column",)

    def identity(self, source: Source) -> dict[str, Any]:
        """Return the settings that determine the samples, including the chat parser's version."""
        return super().identity(source) | {"messages": VERSION}

    @abstractmethod
    def parse_messages(self, messages: Sequence[Message]) -> dict[str, Any]:
        """Convert messages to the layout that operators expect. Raises TextError if invalid."""

    def parse_other(self, source: Source, values: Mapping[str, Any]) -> dict[str, Any]:
        """Parse a row that is not a chat. By default, such rows are rejected with TextError."""
        raise TextError(
            "no_text",
            f"the row has none of {', '.join(source.text_columns)}. Set `{self.text_options[0]}`, "
            f"or `prompt_column` and `response_column`, to some of {', '.join(values)[:100]}",
        )

    def parse_row(self, source: Source, values: Mapping[str, Any]) -> dict[str, Any]:
        """Parse a table row as a chat if it is one. ``ignored`` lists unknown message fields."""
        messages = read_messages(source, values)
        if messages is None:
            return self.parse_other(source, values)

        content = self.parse_messages(messages)
        ignored = {name for message in messages for name in message.ignored}
        if ignored:
            content["ignored"] = sorted(ignored)
        return content

    def content_columns(self, source: Source, names: Collection[str]) -> list[str]:
        """Return which of the column ``names`` hold the text, or the chat and its images."""
        chat = chat_columns(source, names)
        wanted = [*self.columns(source), *chat]
        if chat:
            wanted += image_columns(source, names)
        return [name for name in names if name in wanted]

    def find_columns(self, source: Source, uri: str, schema: pa.Schema) -> Columns:
        """Find a table's text or chat columns. Raises WrongSchemaError if unusable."""
        names = schema.names
        chat_names = chat_columns(source, names)  # (messages,), (prompt, response) or ().
        if not chat_names and source.text_column not in names:
            raise WrongSchemaError(
                f"{uri} has none of the columns {', '.join(source.text_columns)}: set "
                f"`{'`, `'.join(self.text_options)}`, or `prompt_column` and `response_column`, "
                f"to some of {', '.join(names)}"
            )

        for name in (*source.text_columns, *chat_names):
            if name not in names:
                continue
            type_ = schema.field(name).type
            may_be_chat = name != source.text_column
            if not (is_text(type_) or (may_be_chat and is_messages(type_))):
                expected = "text or a list of {role, content}" if may_be_chat else "text"
                raise WrongSchemaError(f"{uri}: column `{name}` is {type_}, expected {expected}")
        require_columns(source, uri, schema, if_renamed=["images_column"])

        content = self.content_columns(source, names)
        to_read = content
        if chat_names:
            # Also read columns with attached files or with context, such as a system prompt, so
            # that a chat never loses them silently.
            files = [field.name for field in schema if is_file(item_type(field.type) or field.type)]
            context = [name for name in (source.input_column, *CONTEXT) if name in names]
            to_read = list(dict.fromkeys(content + files + context))
        return Columns(media=to_read, caption=None, metadata=metadata_columns(schema, content))

    def describe_unused(self, source: Source, samples: list[Row]) -> str:
        """Return a warning about chat columns and message fields that are not trained on, or ""."""
        rows = read_media(source, pa.Table.from_pylist(samples, BARE_SAMPLES))
        unused_columns: set[str] = set()
        unused_fields: set[str] = set()
        for row in rows.select(["bytes", "metadata"]).to_pylist():
            if not row["bytes"]:
                continue
            content = json.loads(row["bytes"])
            is_chat = "text" not in content
            if is_chat:
                unused_columns.update(json.loads(row["metadata"] or "{}"))
                unused_fields.update(content.get("ignored", ()))
        unused_columns -= {source.input_column, *CONTEXT}

        warnings = []
        if unused_columns:
            names = ", ".join(sorted(unused_columns))[:300]
            warnings.append(f"the columns {names} are only in `metadata`")
        if unused_fields:
            names = ", ".join(sorted(unused_fields))[:300]
            warnings.append(f"the fields {names} of messages are not used")
        return ", and ".join(warnings)


class Texts(Chats):
    """Samples without images. They are loaded as {"text": ...} or {"messages": [...]}."""

    name = "text"
    plural = "texts"
    heading = "Texts"
    recipe = "nextscale.pipelines.texts.recipe:TextRecipe"
    starter = Path(__file__).with_name("starter.yaml")
    kinds: tuple[str, ...] = (*TABLE_KINDS, "folder", "webdataset")
    suffixes = frozenset({"txt", "md"})
    max_file_bytes = MAX_ROW_BYTES
    # This holds about 300,000 compressed web pages, but would hold only a tenth as many images.
    max_parquet_bytes = 256 << 20
    columns_line = "text_column: COLUMN"
    text_options = ("text_column", "messages_column")

    def columns(self, source: Source) -> tuple[str, ...]:
        return source.text_columns

    def content(self, source: Source, values: Mapping[str, Any]) -> bytes:
        """Return a row's text or chat as JSON. Raises TextError if it is invalid or too long."""
        # A single text is measured first, because each step would copy it.
        text = values.get(source.text_column)
        size = len(text) if isinstance(text, str) else 0
        if size <= MAX_ROW_BYTES:
            content = super().content(source, values)
            size = size or len(content)
        if size > MAX_ROW_BYTES:
            raise TextError(
                "too_long", f"the text has a size of {size:,}, the limit is {MAX_ROW_BYTES:,}"
            )
        return content

    def read(self, source: Source, rows: pa.Table, errors: Errors) -> list[list[Any]]:
        """Read the samples as JSON. In a folder or tar, each file is one plain text."""
        [contents] = super().read(source, rows, errors)
        for i, data in enumerate(contents):
            if data is None or not source.lists_media:
                continue
            try:
                text = decode_text(data, source.encoding)
                contents[i] = self.content(source, {source.text_column: text})
            except ValueError as error:
                contents[i] = None
                errors[i] = failure("load", "bad_text", f"{rows['uri'][i]}: {error}")
        return [contents]

    def describe_unused(self, source: Source, samples: list[Row]) -> str:
        """Also warn about a folder with a few files that may have a text in each line."""
        if source.kind != "folder":
            return super().describe_unused(source, samples)
        files = [row["uri"] for row in samples if row["uri"].endswith(".txt") and row.get("length")]
        for uri in files:
            with suppress(OSError):
                head = source.storage.read(uri, 0, _HEAD_BYTES)
                if _has_text_per_line(head.strip().splitlines(), min_lines=2 * len(samples)):
                    return f"{uri} is one sample: {LIST_ADVICE}"
        return ""

    def hash_contents(self, source: Source, rows: pa.Table) -> list[list[Content]]:
        """Hash each text or chat, without differences in white space."""
        contents: list[list[Content]] = []
        for data in rows["bytes"].to_pylist():
            try:
                contents.append([Content(hash_text(parse(data)))])
            except TextError:  # The text probe operator reports this error later.
                contents.append([])
        return contents

    def glimpse(self, source: Source, row: Row, short_side: int, videos: VideoProcess) -> Glimpse:
        """Return a text, or each message of a chat with its role, for a preview."""
        turns = parse(row["bytes"])
        texts = [turn.text if turn.role is None else f"{turn.role}: {turn.text}" for turn in turns]
        return Glimpse(texts)

    def parse_messages(self, messages: Sequence[Message]) -> dict[str, Any]:
        """Convert a chat to {"messages": [{role, content}]}. Masked ones get ``loss: false``."""
        items = []
        for message in messages:
            item = {"role": message.role, "content": _join_parts(message.parts)}
            if not message.has_loss:
                item["loss"] = False
            items.append(item)
        return {"messages": items}

    def parse_other(self, source: Source, values: Mapping[str, Any]) -> dict[str, Any]:
        """Parse a row that is not a chat as plain text. Raises TextError if it has no text."""
        text = values.get(source.text_column)
        if text is None:
            return super().parse_other(source, values)
        return {"text": strip_end_tokens(text) if isinstance(text, str) else text}


def _has_text_per_line(lines: list[bytes], min_lines: int) -> bool:
    """Return whether a file has many lines, and no blank ones that separate paragraphs."""
    return len(lines) >= max(min_lines, _MIN_CORPUS_LINES) and all(map(bytes.strip, lines))


def _join_parts(parts: tuple[Any, ...]) -> Any:
    """Concatenate the text parts of a message.

    If a part is not a string, it is returned instead, so that an operator can reject the message.
    """
    for part in parts:
        if not isinstance(part, str):
            return part
    return "".join(parts)
