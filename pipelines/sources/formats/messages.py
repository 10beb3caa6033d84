"""The messages of a chat, from the layouts in which chats are published.

    messages: [{role, content}]           OpenAI, TRL, ms-swift; content may be a list of parts
    conversations: [{from, value}]        ShareGPT, LLaVA, InternVL, LLaMA-Factory
    texts: [{user, assistant}]            The Cauldron, FineVision
    prompt and response                   also instruction and output, or query and response
    text                                  rendered with ChatML

Reasoning, system prompts, earlier turns, weights and images become part of the messages. A row with
anything else that changes its meaning, such as tools or sound, raises TextError with its name.
"""

import base64
import itertools
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.formats.metadata import parse_json
from nextscale.pipelines.sources.source import Source

VERSION = 2  # of the results of `read_messages`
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
    "objects",
    *(f"{modality}{end}" for modality in ("video", "audio") for end in ("", "s", "_path", "_url")),
)
CHOICES = ("choices", "options")  # without them, the answer "B" has no meaning
CONTEXT = (
    *("system", "system_prompt", "history", "chosen", "kto_tag", "label", "context"),
    *(*REASONING, *UNSUPPORTED, *CHOICES),
)
"""Columns that change the meaning of a chat."""

_ROLES = {"human": "user", "gpt": "assistant", "model": "assistant", "developer": "system"}
_WEIGHTS = ("weight", "loss", "loss_scale", "loss_weight", "train", "training")
_UNSUPPORTED_IN_MESSAGES = (*UNSUPPORTED, "tool_calls", "function_call", "refusal", "train_detail")
_EFFORTS = ("", "on", "off", "none", "low", "modality", "high")  # settings, and not reasoning
_KNOWN = {"role", "from", "content", "value", "channel", "masked", *IMAGES, *REASONING, *_WEIGHTS}

_MODEL_MARK = (
    r"<image>(?:(?:\./)?</image>)?|<\|vision_start\|><\|image_pad\|><\|vision_end\|>|<img></img>"
    r"|<\|(?:image|img|image_pad)\|>|<(?:ImageHere|image_placeholder|start_of_image|IMAGE)>"
)
_IMAGE_MARK = rf"{_MODEL_MARK}|<img>(?![^<>\s]*</img>)"  # which sentences about HTML also contain
# Any other word after a mark shows that the sentence is about an image, and not about the mark.
_USED_MARK = rf"(?:{_MODEL_MARK})(?! +(?:tag|element|token|placeholder|mark|mean|is an? )\w*)"
_NUMBERED_MARK = r"(?i:<\|?(?:image|img)[ _-]?(\d{1,3})\|?>)"  # MMMU, Phi-3 Vision
_NUMBERED_COLUMN = re.compile(r"(?:image|img)_?(\d{1,3})")
_IMAGE_PATH = re.compile(r"<img>([^<>\s]+)</img>")  # Qwen-VL
_CODE = re.compile(r"```.*?```|`[^`\n]*`|<(image|video|audio)>(?!\./<|</).*?</\1>", re.DOTALL)
# A placeholder starts or ends a line, and is not a word of a sentence.
_PLACEHOLDER = r"^ *(?:{0})(?! +[a-z])|(?:(?<=[.?!:>]) *|(?<=\S))(?:{0})(?= *(?:$|<))"
_CHATML = re.compile(r"\s*<\|im_start\|>(\w+)\n(.*?)<\|im_end\|>\s*", re.DOTALL)
# The first marks of ChatML, Phi-4, Llama 2 to 4, Gemma, gpt-oss, Zephyr, GLM and DeepSeek
_TEMPLATE = re.compile(
    r"\s*(?:<s>|<bos>|<\|begin_of_text\|>|\[gMASK\](?:<sop>)?)?\s*"
    r"(?:(<\|(?:im_start|start_header_id|header_start|start)\|>|<start_of_turn>)\w+(?:\n|<\|)"
    r"|(\[INST\])(?=.*\[/INST\])|(<\|(?:system|user)\|>)(?=.*<\|assistant\|>)"
    r"|(<｜(?:begin▁of▁sentence|User)｜>)(?=.*<｜Assistant｜>))",
    re.DOTALL,
)


class MessageImage(NamedTuple):
    """An image in a message."""

    name: str | None = None  # a path, a URL or a data URI; None: the next one of the row's column
    number: int | None = None  # in this column, instead of the next one


@dataclass(frozen=True)
class Message:
    """A message. Operators check its role, and that its other parts are texts."""

    role: Any
    parts: tuple[Any, ...]  # texts and `MessageImage`
    has_loss: bool = True
    ignored: tuple[str, ...] = ()  # names of unknown fields


def chat_columns(source: Source, names: Collection[str]) -> tuple[str, ...]:
    """Return those of the columns that contain a chat: one with messages, two, or none.

    Less common names are only used if the source has none of the columns that the recipe names.
    """
    pair = source.prompt_column, source.response_column
    options = [(source.messages_column,), pair, ("conversations",)]
    if source.names_images or source.text_column not in names:
        options += [*((name,) for name in LISTS), *PAIRS]
    return next((option for option in options if all(name in names for name in option)), ())


def image_columns(source: Source, names: Collection[str]) -> list[str]:
    """Return the columns that may contain the images of a chat, in order of preference."""
    named = dict.fromkeys((source.images_column, *IMAGES, *_numbered_columns(names)))
    return [name for name in named if name in names]


def _numbered_columns(names: Collection[str]) -> list[str]:
    """Return ``image_1``, ``image_2`` and so on, up to the first that is missing."""
    columns = {int(m[1]): m[0] for m in map(_NUMBERED_COLUMN.fullmatch, names) if m}
    numbers = itertools.count(0 if 0 in columns else 1)
    return [columns[number] for number in itertools.takewhile(columns.__contains__, numbers)]


def read_messages(source: Source, row: Mapping[str, Any]) -> list[Message] | None:
    """Return the messages of a row, or None if it is not a chat. Raises TextError."""
    row = {name: value for name, value in row.items() if value is not None}
    columns, text = chat_columns(source, row), row.get(source.text_column)
    column = next(filter(row.get, image_columns(source, row)), None)
    if len(columns) == 1:
        messages = _parse_list(row[columns[0]])
    elif columns:
        messages = _parse_pair(source, row, *columns)
    elif isinstance(text, str) and _TEMPLATE.match(text):
        messages = _parse_rendered(text)
    elif column and isinstance(text, str) and _has_placeholder(text):
        raise _unsupported("the text", column)
    else:
        return None
    messages = _add_context(row, messages)
    numbered = _numbered_columns([name for name in row if row[name]])
    used = numbered if column in numbered else [column] if column else []
    for name in row.keys() - {*used}:  # files of Hugging Face's `datasets`
        if any(isinstance(value, dict) and "bytes" in value for value in _as_list(row[name])):
            raise TextError("has_images", f"`{name}` is not used: is it the `images_column`?")
    images = [_image(value) for name in used for value in _as_list(row[name])]
    if images and not source.names_images:
        raise _has_images(f"the column `{column}`")
    messages = _place_images(messages, images)
    for number, message in enumerate(messages):
        if not source.names_images and any(isinstance(p, MessageImage) for p in message.parts):
            raise _has_images(f"message {number}")
    return messages


def _has_images(place: str) -> TextError:
    advice = "use a recipe of `nextscale init conversations`"
    return TextError("has_images", f"{place} contains an image, which a text cannot: {advice}")


def _unsupported(place: str, name: str) -> TextError:
    return TextError("unsupported", f"{place} has `{name}`, which cannot be trained on")


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _is_set(value: Any) -> bool:
    return bool(value) and value not in ("[]", "{}", "null")


def _from_json(value: Any, place: str) -> Any:
    try:
        return parse_json(value) if isinstance(value, str) else value
    except ValueError as error:
        raise TextError("bad_messages", f"{place} is not JSON: {error}") from None


def _parse_list(value: Any) -> list[Message]:
    value = _from_json(value, "the list of messages")
    if not isinstance(value, list):
        raise TextError("bad_messages", f"the messages are {type(value).__name__}, not a list")
    messages: list[Message] = []
    for item in value:
        place = f"message {len(messages)}"
        if isinstance(item, str) and item.startswith("{"):  # from a column of type JSON
            item = _from_json(item, place)
        if not isinstance(item, dict):
            raise TextError("bad_messages", f"{place} is {type(item).__name__}")
        fields = {name: field for name, field in item.items() if field is not None}
        if user := next((name for name in ("user", "human") if name in fields), None):
            if fields.get("system"):
                messages.append(Message("system", (fields["system"],)))
            messages.append(Message("user", (fields[user],)))
            others = {k: v for k, v in fields.items() if k not in (user, "assistant", "system")}
            fields = others | {"role": "assistant", "content": fields.get("assistant")}
        messages.append(_parse_message(fields, place))
    return messages


def _parse_message(fields: Mapping[str, Any], place: str) -> Message:
    for name in _UNSUPPORTED_IN_MESSAGES:
        if _is_set(fields.get(name)):
            raise _unsupported(place, name)
    if fields.get("channel", "final") != "final":
        raise _unsupported(place, f"channel: {fields['channel']}")
    weights = {name: fields[name] for name in _WEIGHTS if name in fields}
    for name, weight in weights.items():
        if weight not in (0, 1):
            raise _unsupported(place, f"{name}: {weight}")
    role = fields.get("role", fields.get("from"))
    if isinstance(role, str):
        role = _ROLES.get(role.lower(), role.lower())
    content = fields.get("content", fields.get("value"))
    parts = (
        [q for p in content for q in _parse_part(p, place)]
        if isinstance(content, list)
        else [content]
    )
    images = [_image(image) for name in IMAGES for image in _as_list(fields.get(name) or [])]
    if images:
        parts = list(_place_images([Message("user", tuple(parts))], images)[0].parts)
    ignored = fields.keys() - _KNOWN - {*_UNSUPPORTED_IN_MESSAGES}
    has_loss = all(weights.values()) and not fields.get("masked")
    return Message(role, (*_thoughts(fields, place), *parts), has_loss, tuple(sorted(ignored)))


def _thoughts(fields: Mapping[str, Any], place: str) -> list[str]:
    """Return the different reasonings of a message or a row. Each may be a list of steps."""
    texts = []
    for name in (
        name for name in REASONING if fields.get(name) not in (None, True, False, *_EFFORTS)
    ):
        steps = [s.get("text") if isinstance(s, dict) else s for s in _as_list(fields[name])]
        if not all(isinstance(step, str) for step in steps):
            raise _unsupported(place, name)
        texts.append("\n".join(map(str, steps)))
    return [_thought(text) for text in dict.fromkeys(texts) if text]


def _thought(text: str) -> str:
    """Return reasoning in the format of Qwen3's chat template."""
    return f"<think>\n{text.strip()}\n</think>\n\n"


def _parse_part(part: Any, place: str) -> list[Any]:
    if not isinstance(part, dict):
        return [part]
    fields = {name: value for name, value in part.items() if value is not None}
    for name in _WEIGHTS:
        if fields.get(name, 1) != 1:
            raise _unsupported(f"a part of {place}", name)
    if "type" not in fields and len(fields) > 1:  # such as {image: a.jpg, text: "What is this?"}
        return [p for name in fields for p in _parse_part({name: fields[name]}, place)]
    type_ = str(fields.get("type") or next(iter(fields), "text"))
    if type_ in ("text", "input_text", "output_text"):
        return [fields.get("text", fields.get("value"))]
    if type_ in REASONING and isinstance(text := fields.get(type_, fields.get("text")), str):
        return [_thought(text)]
    if type_ in ("image", "image_url", "input_image"):
        names = ("image", "image_url", "url", "path", "base64", "source", "value")
        named = (_image(fields[name]) for name in names if name in fields)
        return [next(named, MessageImage(number=fields.get("index")))]
    raise _unsupported(place, type_)


def _image(value: Any) -> MessageImage:
    """Return an image given as a name, as bytes, or as a struct with one of them."""
    if isinstance(value, dict):
        value = next(filter(None, map(value.get, ("bytes", "path", "url", "data"))), None)
    if isinstance(value, bytes):
        return MessageImage(f"data:;base64,{base64.b64encode(value).decode()}")
    if not isinstance(value, str) or not value.strip():
        raise TextError("no_image", f"an image is {value!r:.100}: expected a path, a URL or bytes")
    return MessageImage(value)


def _parse_pair(source: Source, row: Mapping[str, Any], first: str, second: str) -> list[Message]:
    prompt, response = row[first], row[second]
    if isinstance(prompt, str) and _TEMPLATE.match(prompt):
        raise _rendered(prompt)
    for name in CHOICES:
        if _is_set(row.get(name)):
            raise _unsupported("the row", name)
    for name in dict.fromkeys((source.input_column, "context")):
        if (
            name != first
            and isinstance(prompt, str)
            and isinstance(row.get(name), str)
            and row[name]
        ):
            prompt = f"{prompt}\n{row[name]}"
    question = [Message("user", (prompt,))] if isinstance(prompt, str) else _parse_list(prompt)
    is_list = isinstance(response, list)  # as TRL writes it
    return question + (_parse_list(response) if is_list else [Message("assistant", (response,))])


def _parse_rendered(text: str) -> list[Message]:
    """Return the messages of a text in ChatML."""
    rest = text[max(text.find("<|im_start|>"), 0) :].rstrip().removesuffix("<|endoftext|>")
    messages, position = [], 0
    while match := _CHATML.match(rest, position):
        messages.append(Message(match[1], (match[2],)))
        position = match.end()
    if position < len(rest):
        raise _rendered(text)
    return messages


def _rendered(text: str) -> TextError:
    match = _TEMPLATE.match(text)
    mark = match and next(filter(None, match.groups()))
    message = f"the text is rendered with a chat template (`{mark}`): use its messages instead"
    return TextError("chat_template", message)


def _add_context(row: Mapping[str, Any], messages: list[Message]) -> list[Message]:
    """Return the messages with what the other columns of their row add."""
    for name in UNSUPPORTED:
        if _is_set(row.get(name)):
            raise _unsupported("the row", name)
    # They mark a bad answer in data for KTO. Other labels are classes.
    if row.get("kto_tag") in (0, "false", "False") or row.get("label") is False:
        raise _unsupported("the row", f"{'kto_tag' if 'kto_tag' in row else 'label'}: false")
    ends_with_answer = bool(messages) and messages[-1].role == "assistant"
    if _is_set(row.get("chosen")) and not ends_with_answer:
        raise _unsupported("the row", "chosen")
    thoughts = _thoughts(row, "the row")
    if thoughts and ends_with_answer and "<think>" not in str(messages[-1].parts[:1]):
        answer = replace(messages[-1], parts=(*thoughts, *messages[-1].parts))
        messages = [*messages[:-1], answer]
    systems = messages[:1] if messages and messages[0].role == "system" else []
    others = messages[len(systems) :]
    for name in ("system", "system_prompt"):
        if row.get(name) and not systems:
            systems = [Message("system", (row[name],))]
        elif row.get(name) and _join_texts(systems[0].parts) != (row[name],):
            raise TextError("bad_messages", f"`{name}` differs from the chat's system message")
    return [*systems, *_history(row.get("history") or []), *others]


def _history(value: Any) -> Iterator[Message]:
    """Yield the messages of earlier turns: pairs of question and answer, or messages."""
    for turn in _as_list(_from_json(value, "`history`")):
        if isinstance(turn, list) and len(turn) == 2:
            yield from (Message("user", (turn[0],)), Message("assistant", (turn[1],)))
        elif isinstance(turn, dict):
            yield from _parse_list([turn])
        else:
            raise TextError("bad_messages", "`history` is not a list of [question, answer]")


def _place_images(messages: list[Message], images: list[MessageImage]) -> list[Message]:
    """Return the messages with images at their marks, or else before the first question."""
    messages = [replace(message, parts=_join_texts(message.parts)) for message in messages]
    placed = [
        part for message in messages for part in message.parts if isinstance(part, MessageImage)
    ]
    if placed and all(image.number is not None for image in placed):
        return [_place_by_index(message, images) for message in messages]
    if placed == images:  # the column repeats them
        images = []
    texts = [part for message in messages for part in message.parts if isinstance(part, str)]
    if numbers := [int(mark[1]) for text in texts for mark in _outside_code(text, _NUMBERED_MARK)]:
        first, num_images = min(*numbers, 1), max(len(images), len(placed))
        num_images += sum(len(_IMAGE_PATH.findall(text)) for text in texts)
        if max(numbers) - first >= num_images:
            counts = f"`<image {max(numbers)}>`, but {num_images} images"
            raise TextError("has_images", f"the chat has {counts}: check `images_column`")
        # If the images have other places, these marks only refer to them.
        if images and not placed and not any(_find_marks(t, _IMAGE_MARK, True) for t in texts):
            return _place_by_number(messages, dict(enumerate(images, first)))
    num_parts = sum(message.parts.count(MessageImage()) for message in messages)
    if not images and not num_parts and not any("<" in text for text in texts):
        return messages
    for name in ("<video>", "<audio>"):
        if any(_find_marks(text, name, strict=True) for text in texts):
            raise _unsupported("a message", name)
    num_mentions = sum(len(_find_marks(text, _IMAGE_MARK, strict=False)) for text in texts)
    strict = num_parts + num_mentions != len(images)
    parts = [[q for p in message.parts for q in _split(p, strict)] for message in messages]
    num_marks = sum(some.count(MessageImage()) for some in parts)
    users = [number for number, message in enumerate(messages) if message.role == "user"]
    if images and not num_marks and num_mentions > 1:  # they are meant as marks
        num_marks = num_mentions
    if not images and not placed and not num_marks:
        num_marks = sum(len(_outside_code(text, _USED_MARK)) for text in texts)
    if images and users and not num_marks:
        parts[users[0]][:0] = [MessageImage()] * len(images)
    elif num_marks != len(images):
        counts = f"{num_marks} times `<image>`, but {len(images)} images"
        raise TextError("has_images", f"the chat has {counts}: check `images_column`")
    named = iter(images)
    return [
        replace(message, parts=tuple(next(named) if p == MessageImage() else p for p in some))
        for message, some in zip(messages, parts, strict=True)
    ]


def _place_by_number(messages: list[Message], images: dict[int, MessageImage]) -> list[Message]:
    """Put each image at its first numbered mark, and the others before the first question."""

    def place(text: str) -> Iterator[Any]:
        position, before = 0, ""
        for mark in _outside_code(text, _NUMBERED_MARK):
            before, position = before + text[position : mark.start()], mark.end()
            if image := images.pop(int(mark[1]), None):
                yield from filter(None, (before.strip("\n "), image))
                before = ""
            else:
                before += f"image {mark[1]}"
        yield from filter(None, [(before + text[position:]).strip("\n ") if position else text])

    parts = [[q for p in m.parts for q in (place(p) if type(p) is str else [p])] for m in messages]
    parts[next((i for i, m in enumerate(messages) if m.role == "user"), 0)][:0] = images.values()
    return [replace(m, parts=tuple(some)) for m, some in zip(messages, parts, strict=True)]


def _place_by_index(message: Message, images: list[MessageImage]) -> Message:
    parts = list(message.parts)
    for number, part in enumerate(parts):
        if isinstance(part, MessageImage):
            if part.number is None or part.number not in range(len(images)):
                raise TextError("no_image", f"there is no image with the index {part.number!r}")
            parts[number] = images[part.number]
    return replace(message, parts=tuple(parts))


def _join_texts(parts: tuple[Any, ...]) -> tuple[Any, ...]:
    joined: list[Any] = []
    for part in parts:
        if joined and isinstance(part, str) and isinstance(joined[-1], str):
            joined[-1] += part
        else:
            joined.append(part)
    return tuple(joined)


def _find_marks(text: str, mark: str, strict: bool) -> list[tuple[int, int]]:
    """Return the spans of a mark; if ``strict``, not where a sentence or code only mentions it."""
    if not re.search(mark, text):
        return []
    if strict:
        return [match.span() for match in _outside_code(text, _PLACEHOLDER.format(mark))]
    return [match.span() for match in re.finditer(mark, text)]


def _outside_code(text: str, mark: str) -> list[re.Match[str]]:
    if "<" not in text:
        return []
    text = _CODE.sub(lambda code: "x" * (len(code[0]) - 1) + " ", text)
    return list(re.finditer(mark, text, re.MULTILINE))


def _has_placeholder(text: str) -> bool:
    return bool(_find_marks(text, _IMAGE_MARK, strict=True) or _outside_code(text, _NUMBERED_MARK))


def _split(part: Any, strict: bool) -> Iterator[Any]:
    """Yield the texts and images of a part, without the line breaks around the images."""
    if not isinstance(part, str):
        yield part
        return
    marks = [(*span, MessageImage()) for span in _find_marks(part, _IMAGE_MARK, strict)]
    marks += [(*m.span(), MessageImage(m[1])) for m in _IMAGE_PATH.finditer(part) if "." in m[1]]
    if not marks:
        yield part
        return
    position = 0
    for start, end, image in [*sorted(marks), (len(part), len(part), None)]:
        if text := part[position:start].strip("\n "):
            yield text
        if image is not None:
            yield image
        position = end
