"""Texts, instructions and chats, as `operators.text.text_probe` expects them."""

import json
from abc import abstractmethod
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import pyarrow as pa

from nextscale.infra.video.process import VideoProcess
from nextscale.operators.text.text_probe import TextError, hash_text, parse
from nextscale.pipelines.sources.formats.messages import (
    CONTEXT,
    VERSION,
    Message,
    chat_columns,
    image_columns,
    read_messages,
)
from nextscale.pipelines.sources.formats.parquet_schema import (
    WrongSchemaError,
    is_file,
    is_messages,
    is_text,
    item_type,
    metadata_columns,
    require_columns,
)
from nextscale.pipelines.sources.index import BARE_SAMPLES
from nextscale.pipelines.sources.modalities.json_rows import JsonRows
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.source import (
    Columns,
    Glimpse,
    Row,
    Source,
)


class Chats(JsonRows):
    """A modality whose rows may be chats (see `formats.messages`). Operators check the roles."""

    settings = ("input_column",)
    text_options: tuple[str, ...] = ("messages_column",)  # that name a column with a whole sample

    def identity(self, source: Source) -> dict[str, Any]:
        return super().identity(source) | {"messages": VERSION}

    @abstractmethod
    def parse_messages(self, messages: Sequence[Message]) -> dict[str, Any]:
        """Return the messages as the modality's operators expect them. Raises TextError."""

    def parse_other(self, source: Source, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return a row that is not a chat. Raises TextError."""
        raise TextError(
            "no_text",
            f"the row has none of {', '.join(source.text_columns)}. Set `{self.text_options[0]}`, "
            f"or `prompt_column` and `response_column`, to some of {', '.join(values)[:100]}",
        )

    def parse_row(self, source: Source, values: Mapping[str, Any]) -> dict[str, Any]:
        messages = read_messages(source, values)
        if messages is None:
            return self.parse_other(source, values)
        ignored = sorted({name for message in messages for name in message.ignored})
        return self.parse_messages(messages) | ({"ignored": ignored} if ignored else {})

    def content_columns(self, source: Source, names: Collection[str]) -> list[str]:
        chat = chat_columns(source, names)
        wanted = (*self.columns(source), *chat, *(image_columns(source, names) if chat else ()))
        return [name for name in names if name in wanted]

    def find_columns(self, source: Source, uri: str, schema: pa.Schema) -> Columns:
        names = schema.names
        chat = chat_columns(source, names)
        if not chat and source.text_column not in names:
            raise WrongSchemaError(
                f"{uri} has none of the columns {', '.join(source.text_columns)}: set "
                f"`{'`, `'.join(self.text_options)}`, or `prompt_column` and `response_column`, "
                f"to some of {', '.join(names)}"
            )
        for name in (name for name in (*source.text_columns, *chat) if name in names):
            type_ = schema.field(name).type
            may_be_chat = name != source.text_column
            if not (is_text(type_) or (may_be_chat and is_messages(type_))):
                expected = "text or a list of {role, content}" if may_be_chat else "text"
                raise WrongSchemaError(f"{uri}: column `{name}` is {type_}, expected {expected}")
        require_columns(source, uri, schema, if_renamed=["images_column"])
        media = content = self.content_columns(source, names)
        if chat:  # It must not be read without its files, whatever their column is called.
            files = [f.name for f in schema if is_file(item_type(f.type) or f.type)]
            context = [name for name in (source.input_column, *CONTEXT) if name in names]
            media = [*dict.fromkeys([*content, *files, *context])]
        return Columns(media, None, metadata_columns(schema, content))

    def describe_unused(self, source: Source, samples: list[Row]) -> str:
        rows = read_media(source, pa.Table.from_pylist(samples, BARE_SAMPLES))
        columns: set[str] = set()
        in_messages: set[str] = set()
        for row in rows.select(["bytes", "metadata"]).to_pylist():
            if "text" not in (content := json.loads(row["bytes"] or '{"text": ""}')):
                columns |= json.loads(row["metadata"] or "{}").keys()
                in_messages |= {*content.get("ignored", ())}
        columns -= {source.input_column, *CONTEXT}
        return ", and ".join(
            f"{what} {', '.join(sorted(names))[:300]} {how}"
            for what, names, how in (
                ("the columns", columns, "are only in `metadata`"),
                ("the fields", in_messages, "of messages are not used"),
            )
            if names
        )


class Texts(Chats):
    name, plural, heading = "text", "texts", "Texts"
    recipe = "nextscale.pipelines.recipes.texts:TextRecipe"
    pipeline = "nextscale.pipelines.phases.curate.texts:PIPELINE"
    custom_type: type | None = Mapping
    # About 300,000 compressed pages. Images reach this size with a tenth of that number.
    max_parquet_bytes = 256 << 20
    text_options = ("text_column", "messages_column")

    def columns(self, source: Source) -> tuple[str, ...]:
        return source.text_columns

    def sha256(self, row: Row) -> str | None:
        try:
            return hash_text(parse(row["bytes"]))
        except TextError:  # The probe reports it.
            return None

    def glimpse(self, source: Source, row: Row, short_side: int, videos: VideoProcess) -> Glimpse:
        turns = parse(row["bytes"])
        return Glimpse([t.text if t.role is None else f"{t.role}: {t.text}" for t in turns])

    def parse_messages(self, messages: Sequence[Message]) -> dict[str, Any]:
        def content(parts: tuple[Any, ...]) -> Any:
            return next(
                (part for part in parts if not isinstance(part, str)), "".join(map(str, parts))
            )

        return {
            "messages": [
                {"role": m.role, "content": content(m.parts)}
                | ({} if m.has_loss else {"loss": False})
                for m in messages
            ]
        }

    def parse_other(self, source: Source, values: Mapping[str, Any]) -> dict[str, Any]:
        text = values.get(source.text_column)
        return super().parse_other(source, values) if text is None else {"text": text}
