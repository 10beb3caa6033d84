"""Convert the many published layouts of chats to one list of messages.

    messages: [{role, content}]           OpenAI, TRL, ms-swift; content may be a list of parts
    conversations: [{from, value}]        ShareGPT, LLaVA, InternVL, LLaMA-Factory
    texts: [{user, assistant}]            The Cauldron, FineVision
    prompt and response                   also instruction and output, or query and response
    text                                  rendered with ChatML

Reasoning, system prompts, earlier turns, loss weights and images become part of the messages. If a
row has anything else that changes its meaning, such as tools or audio, a TextError names it.

A message consists of *parts*, which are texts and images. Most datasets keep the images in a
separate column, and put a *placeholder* such as ``<image>`` into the text. The same string can also
be a mere mention, for example in a question about HTML. `place_images` tells them apart.
"""

import base64
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from typing import Any

from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.formats import placeholders
from nextscale.pipelines.sources.formats.metadata import parse_json
from nextscale.pipelines.sources.formats.placeholders import find_outside_code
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.texts import grounding
from nextscale.pipelines.texts.image_placement import has_placeholder, place_images
from nextscale.pipelines.texts.message import (
    Message,
    MessageImage,
    join_texts,
    unsupported_error,
)

VERSION = 3  # Increase this number when `read_messages` produces different results.
# Less common names for a column of messages, and for a pair of prompt and response columns.
LISTS = ("conversation", "texts")
PAIRS = (
    ("instruction", "output"),
    ("instruction", "response"),
    ("query", "response"),
    ("question", "answer"),
)
IMAGES = ("images", "image", "imgs", "img", "image_paths", "image_path", "image_urls", "image_url")
REASONING = ("reasoning_content", "reasoning", "thinking")
UNSUPPORTED = (
    "tools",
    "functions",
    "video",
    "videos",
    "video_path",
    "video_url",
    "audio",
    "audios",
    "audio_path",
    "audio_url",
)
CHOICES = ("choices", "options")  # Without the choices, an answer such as "B" has no meaning.
CONTEXT = (
    "system",
    "system_prompt",
    "history",
    "chosen",
    "kto_tag",
    "label",
    "context",
    "objects",
    *REASONING,
    *UNSUPPORTED,
    *CHOICES,
)
"""Columns that change the meaning of a chat."""

_ROLES = {
    "human": "user",
    "gpt": "assistant",
    "bot": "assistant",
    "ai": "assistant",
    "chatgpt": "assistant",
    "model": "assistant",
    "developer": "system",
}
_WEIGHTS = ("weight", "loss", "loss_scale", "loss_weight", "train", "training")
_UNSUPPORTED_IN_MESSAGES = (
    *UNSUPPORTED,
    "objects",
    "tool_calls",
    "function_call",
    "refusal",
    "train_detail",
)
# A reasoning field with one of these values is a setting, and not a reasoning text.
_EFFORTS = ("", "on", "off", "none", "low", "medium", "high")
_KNOWN = {"role", "from", "content", "value", "channel", "masked", *IMAGES, *REASONING, *_WEIGHTS}

_NUMBERED_COLUMN = re.compile(r"(?:image|img)_?(\d{1,3})")
_CHATML = re.compile(r"\s*<\|im_start\|>(\w+)\n(.*?)<\|im_end\|>\s*", re.DOTALL)
# The opening special tokens of ChatML, Phi-4, Llama 2 to 4, Gemma, gpt-oss, Zephyr, GLM, DeepSeek.
_TEMPLATE = re.compile(
    r"\s*(?:<s>|<bos>|<\|begin_of_text\|>|\[gMASK\](?:<sop>)?)?\s*"
    r"(?:(<\|(?:im_start|start_header_id|header_start|start)\|>|<start_of_turn>)\w+(?:\n|<\|)"
    r"|(\[INST\])(?=.*\[/INST\])|(<\|(?:system|user)\|>)(?=.*<\|assistant\|>)"
    r"|(<｜(?:begin▁of▁sentence|User)｜>)(?=.*<｜Assistant｜>))",
    re.DOTALL,
)


def chat_columns(source: Source, names: Collection[str]) -> tuple[str, ...]:
    """Find the chat among a table's column names: (messages,), (prompt, response), or ().

    Less common names are only used if the table has none of the columns that the recipe names.
    """
    candidates: list[tuple[str, ...]] = [
        (source.messages_column,),
        (source.prompt_column, source.response_column),
        ("conversations",),
    ]
    # In a text-only source, a plain text column takes precedence over these guesses.
    if source.names_images or source.text_column not in names:
        candidates += [(name,) for name in LISTS]
        candidates += PAIRS

    for candidate in candidates:
        if all(name in names for name in candidate):
            return candidate
    return ()


def image_columns(source: Source, names: Collection[str]) -> list[str]:
    """Return the columns that may contain the images of a chat, in order of preference."""
    candidates = dict.fromkeys((source.images_column, *IMAGES, *_numbered_columns(names)))
    return [name for name in candidates if name in names]


def _numbered_columns(names: Collection[str]) -> list[str]:
    """Return the columns ``image_1``, ``image_2`` and so on, up to the first gap in the numbers."""
    column_by_number = {}
    for name in names:
        match = _NUMBERED_COLUMN.fullmatch(name)
        if match:
            column_by_number[int(match[1])] = name

    columns = []
    number = 0 if 0 in column_by_number else 1
    while number in column_by_number:
        columns.append(column_by_number[number])
        number += 1
    return columns


def read_messages(source: Source, row: Mapping[str, Any]) -> list[Message] | None:
    """Return the messages of a table row with their images in place, or None if it is not a chat.

    Raises:
        TextError: If the chat is malformed, uses an unsupported feature, or has images although
            the source's modality is text.
    """
    row = {name: value for name, value in row.items() if value is not None}
    columns = chat_columns(source, row)
    text = row.get(source.text_column)
    image_column = next((name for name in image_columns(source, row) if row[name]), None)

    # A chat is one column of messages, a prompt with a response, or a text in a chat template.
    if len(columns) == 1:
        messages = _parse_list(row[columns[0]])
    elif columns:
        prompt_column, response_column = columns
        messages = _parse_pair(source, row, prompt_column, response_column)
    elif isinstance(text, str) and _TEMPLATE.match(text):
        messages = _parse_chatml(text)
    elif image_column and isinstance(text, str) and has_placeholder(text):
        raise unsupported_error("the text", image_column)
    else:
        return None
    messages = _add_context(row, messages)
    if any(isinstance(part, bytes) for message in messages for part in message.parts):
        raise TextError("bad_messages", "a message has bytes instead of a text")
    messages = _map_texts(messages, placeholders.strip_end_tokens)
    messages = _fill_objects(messages, row.get("objects"))

    images = _row_images(row, image_column)
    # `names_images` is false for a text source, whose chats must not have images.
    if images and not source.names_images:
        raise _unexpected_image_error(f"the column `{image_column}`")
    messages = place_images(messages, images)
    if not source.names_images:
        for number, message in enumerate(messages):
            if any(isinstance(part, MessageImage) for part in message.parts):
                raise _unexpected_image_error(f"message {number}")
    # The remaining numbered placeholders refer to images that have another position.
    return _map_texts(messages, placeholders.spell_numbered_images)


def _map_texts(messages: list[Message], convert: Callable[[str], str]) -> list[Message]:
    """Apply ``convert`` to each text of the messages, in order."""
    converted = []
    for message in messages:
        parts = tuple(convert(part) if isinstance(part, str) else part for part in message.parts)
        converted.append(message if parts == message.parts else replace(message, parts=parts))
    return converted


def _fill_objects(messages: list[Message], objects: Any) -> list[Message]:
    """Insert the names and boxes of ms-swift's column ``objects``. Raises TextError if invalid."""
    texts = [part for message in messages for part in message.parts if isinstance(part, str)]
    if not _is_set(objects):
        if any(find_outside_code(text, grounding.NAME) for text in texts):
            raise TextError("bad_messages", f"the chat has `{grounding.NAME}`, but no `objects`")
        return messages
    objects = _from_json(objects, "`objects`")
    filled_texts = iter(grounding.fill_objects(texts, objects))
    messages = _map_texts(messages, lambda _: next(filled_texts))
    return [replace(message, has_pixels=bool(objects.get("bbox"))) for message in messages]


def _row_images(row: Mapping[str, Any], image_column: str | None) -> list[MessageImage]:
    """Return the images in a row's image column, or in the series ``image_1``, ``image_2``, ….

    Raises TextError if another column contains embedded files, which would be lost silently.
    """
    numbered_columns = _numbered_columns([name for name in row if row[name]])
    if image_column in numbered_columns:
        used_columns = numbered_columns
    elif image_column:
        used_columns = [image_column]
    else:
        used_columns = []

    for name in row.keys() - set(used_columns):
        # Hugging Face's `datasets` stores a file as a struct with `bytes`.
        if any(isinstance(value, dict) and "bytes" in value for value in _as_list(row[name])):
            raise TextError("has_images", f"`{name}` is not used: is it the `images_column`?")

    images = []
    for name in used_columns:
        images += [_parse_image(value) for value in _as_list(row[name])]
    return images


def _unexpected_image_error(place: str) -> TextError:
    """Return the error for an image in a text-only dataset. ``place`` says where it was found."""
    advice = "use a recipe of `nextscale init conversations`"
    return TextError("has_images", f"{place} contains an image, which a text cannot: {advice}")


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _is_set(value: Any) -> bool:
    """Return whether a value is non-empty, treating empty JSON strings such as "[]" as empty."""
    return bool(value) and value not in ("[]", "{}", "null")


def _from_json(value: Any, place: str) -> Any:
    """Parse a string as JSON, and pass other values through. ``place`` names it in a TextError."""
    try:
        return parse_json(value) if isinstance(value, str) else value
    except ValueError as error:
        raise TextError("bad_messages", f"{place} is not JSON: {error}") from None


def _parse_list(value: Any) -> list[Message]:
    """Parse a list of messages, which may be encoded as JSON. Raises TextError if malformed."""
    value = _from_json(value, "the list of messages")
    if not isinstance(value, list):
        raise TextError("bad_messages", f"the messages are {type(value).__name__}, not a list")

    messages: list[Message] = []
    for item in value:
        place = f"message {len(messages)}"
        if isinstance(item, str) and item.startswith("{"):  # The column has Arrow's JSON type.
            item = _from_json(item, place)
        if not isinstance(item, dict):
            raise TextError("bad_messages", f"{place} is {type(item).__name__}")
        fields = {name: field for name, field in item.items() if field is not None}

        # An item such as {user, assistant} holds a whole exchange instead of one message.
        user_field = next((name for name in ("user", "human") if name in fields), None)
        if user_field:
            system_prompt = fields.pop("system", None)
            if system_prompt:
                messages.append(Message("system", (system_prompt,)))
            messages.append(Message("user", (fields.pop(user_field),)))
            answer = fields.pop("assistant", None)
            fields |= {"role": "assistant", "content": answer}
        messages.append(_parse_message(fields, place))
    return messages


def _parse_message(fields: Mapping[str, Any], place: str) -> Message:
    """Parse one message in the layout {role, content} or {from, value}.

    Raises TextError for unsupported features, such as tool calls or fractional loss weights.
    ``place`` names the message in this error.
    """
    for name in _UNSUPPORTED_IN_MESSAGES:
        if name in fields and _is_set(fields[name]):
            raise unsupported_error(place, name)
    if fields.get("channel", "final") != "final":
        raise unsupported_error(place, f"channel: {fields['channel']}")
    weights = {name: fields[name] for name in _WEIGHTS if name in fields}
    for name, weight in weights.items():
        if weight not in (0, 1):
            raise unsupported_error(place, f"{name}: {weight}")

    role = fields.get("role", fields.get("from"))
    if isinstance(role, str):
        role = _ROLES.get(role.lower(), role.lower())

    content = fields.get("content", fields.get("value"))
    parts: list[Any] = []
    if isinstance(content, list):
        for part in content:
            parts += _parse_part(part, place)
    else:
        parts.append(content)

    images = []
    for name in filter(fields.get, IMAGES):
        images += [_parse_image(image) for image in _as_list(fields[name])]
    if images:
        # With the role "user", images without a placeholder are inserted before the text.
        [with_images] = place_images([Message("user", tuple(parts))], images)
        parts = list(with_images.parts)

    ignored = fields.keys() - _KNOWN - set(_UNSUPPORTED_IN_MESSAGES)
    return Message(
        role,
        parts=(*_reasoning_blocks(fields, place), *parts),
        has_loss=all(weights.values()) and not fields.get("masked"),
        ignored=tuple(sorted(ignored)),
    )


def _reasoning_blocks(fields: Mapping[str, Any], place: str) -> list[str]:
    """Return the distinct reasoning texts of a message or row, each wrapped in ``<think>`` tags.

    A reasoning field holds one text or a list of steps. Anything else raises TextError.
    """
    texts = []
    for name in REASONING:
        value = fields.get(name)
        if value in (None, True, False, *_EFFORTS):  # Such a value is only a setting.
            continue
        steps = []
        for step in _as_list(value):
            step_text = step.get("text") if isinstance(step, dict) else step
            if not isinstance(step_text, str):
                raise unsupported_error(place, name)
            steps.append(step_text)
        texts.append("\n".join(steps))
    return [_format_reasoning(text) for text in dict.fromkeys(texts) if text]


def _format_reasoning(text: str) -> str:
    """Wrap a reasoning text in ``<think>`` tags, as Qwen3's chat template does."""
    return f"<think>\n{text.strip()}\n</think>\n\n"


def _parse_part(part: Any, place: str) -> list[Any]:
    """Convert one item of a message's content list, such as {type, text}, to texts and images.

    Raises TextError for other content types and for weighted items. ``place`` names the message.
    """
    if not isinstance(part, dict):
        return [part]
    fields = {name: value for name, value in part.items() if value is not None}
    for name in _WEIGHTS:
        if fields.get(name, 1) != 1:
            raise unsupported_error(f"a part of {place}", name)

    # In an item such as {image: a.jpg, text: "What is this?"}, each field is a part.
    if "type" not in fields and len(fields) > 1:
        parts = []
        for name, value in fields.items():
            parts += _parse_part({name: value}, place)
        return parts

    first_field = next(iter(fields), "text")
    type_ = str(fields.get("type") or first_field)
    if type_ in ("text", "input_text", "output_text"):
        return [fields.get("text", fields.get("value"))]
    if type_ in REASONING:
        text = fields.get(type_, fields.get("text"))
        if isinstance(text, str):
            return [_format_reasoning(text)]
    if type_ in ("image", "image_url", "input_image"):
        for name in ("image", "image_url", "url", "path", "base64", "source", "value"):
            if name in fields:
                return [_parse_image(fields[name])]
        return [MessageImage(number=fields.get("index"))]
    raise unsupported_error(place, type_)


def _parse_image(value: Any) -> MessageImage:
    """Parse an image given as a path, URL, bytes, or a struct of them. Bytes become a data URI."""
    if isinstance(value, dict):
        candidates = [value.get(name) for name in ("bytes", "path", "url", "data")]
        value = next((candidate for candidate in candidates if candidate), None)
    if isinstance(value, bytes):
        return MessageImage(f"data:;base64,{base64.b64encode(value).decode()}")
    if not isinstance(value, str) or not value.strip():
        raise TextError("no_image", f"an image is {value!r:.100}: expected a path, a URL or bytes")
    return MessageImage(value)


def _parse_pair(
    source: Source, row: Mapping[str, Any], prompt_column: str, response_column: str
) -> list[Message]:
    """Convert a row with a prompt and a response to messages.

    The row's input and context columns are appended to the prompt. As in TRL, the prompt and the
    response may also be lists of messages. Raises TextError for unsupported rows.
    """
    prompt = row[prompt_column]
    response = row[response_column]
    if isinstance(prompt, str) and _TEMPLATE.match(prompt):
        raise _chat_template_error(prompt)
    # A multiple-choice question would be incomplete without its options.
    for name in CHOICES:
        if _is_set(row.get(name)):
            raise unsupported_error("the row", name)

    if isinstance(prompt, str):
        for name in dict.fromkeys((source.input_column, "context")):
            addition = row.get(name)
            if name != prompt_column and isinstance(addition, str) and addition:
                prompt = f"{prompt}\n{addition}"
        messages = [Message("user", (prompt,))]
    else:
        messages = _parse_list(prompt)

    if isinstance(response, list):
        messages += _parse_list(response)
    else:
        messages.append(Message("assistant", (response,)))
    return messages


def _parse_chatml(text: str) -> list[Message]:
    """Split a text in the ChatML template into messages. Raises TextError for other templates."""
    start = max(text.find("<|im_start|>"), 0)
    chat = text[start:].rstrip().removesuffix("<|endoftext|>")

    messages = []
    position = 0
    while position < len(chat):
        match = _CHATML.match(chat, position)
        if match is None:
            raise _chat_template_error(text)
        role, content = match.groups()
        messages.append(Message(role, (content,)))
        position = match.end()
    return messages


def _chat_template_error(text: str) -> TextError:
    """Return the error for a text to which a chat template has already been applied."""
    match = _TEMPLATE.match(text)
    # The pattern has one group per family of templates, which captures its opening token.
    token = next(group for group in match.groups() if group) if match else None
    message = f"the text is rendered with a chat template (`{token}`): use its messages instead"
    return TextError("chat_template", message)


def _add_context(row: Mapping[str, Any], messages: list[Message]) -> list[Message]:
    """Add the system prompt, history and reasoning from a row's other columns to its messages.

    Raises TextError if these columns show that the chat must not be trained on as it is.
    """
    for name in UNSUPPORTED:
        if _is_set(row.get(name)):
            raise unsupported_error("the row", name)
    # In preference data for KTO, a false tag or label means a bad answer. Other labels are classes.
    if row.get("kto_tag") in (0, "false", "False") or row.get("label") is False:
        raise unsupported_error("the row", f"{'kto_tag' if 'kto_tag' in row else 'label'}: false")
    ends_with_answer = bool(messages) and messages[-1].role == "assistant"
    # If the answer is only in `chosen`, the row is a preference pair and not a complete chat.
    if _is_set(row.get("chosen")) and not ends_with_answer:
        raise unsupported_error("the row", "chosen")

    reasoning = _reasoning_blocks(row, "the row")
    # The reasoning precedes the last answer, unless that already starts with its own.
    if reasoning and ends_with_answer and "<think>" not in str(messages[-1].parts[:1]):
        answer = replace(messages[-1], parts=(*reasoning, *messages[-1].parts))
        messages = [*messages[:-1], answer]

    system_messages = messages[:1] if messages and messages[0].role == "system" else []
    dialogue = messages[len(system_messages) :]
    for name in ("system", "system_prompt"):
        system_prompt = row.get(name)
        if not system_prompt:
            continue
        if not system_messages:
            system_messages = [Message("system", (system_prompt,))]
        elif join_texts(system_messages[0]).parts != (system_prompt,):
            raise TextError("bad_messages", f"`{name}` differs from the chat's system message")

    history = _parse_history(row.get("history") or [])
    return [*system_messages, *history, *dialogue]


def _parse_history(value: Any) -> Iterator[Message]:
    """Yield the messages of a ``history`` column, which lists [question, answer] or messages."""
    for turn in _as_list(_from_json(value, "`history`")):
        if isinstance(turn, list) and len(turn) == 2:
            question, answer = turn
            yield Message("user", (question,))
            yield Message("assistant", (answer,))
        elif isinstance(turn, dict):
            yield from _parse_list([turn])
        else:
            raise TextError("bad_messages", "`history` is not a list of [question, answer]")
