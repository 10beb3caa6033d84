"""JSON Lines: a text, an instruction, a chat, a web document or a video's span per line.

Files may have any size. They are listed in pieces of `PIECE_BYTES`, so that many workers index a
large file. A line belongs to the piece that contains its first byte. A sample's key is
``<file>#<byte>``, the offset of its line. Blank lines, a byte order mark and CRLF are ignored.
"""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

import pyarrow as pa

from nextscale.infra.store.storage import Storage
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.formats.file_types import find_tables
from nextscale.pipelines.sources.formats.metadata import parse_json, to_json
from nextscale.pipelines.sources.formats.video_rows import failed_row, video_rows
from nextscale.pipelines.sources.media import MISSING, explain_missing
from nextscale.pipelines.sources.source import Entry, File, Source, failure, sample_row

PIECE_BYTES = 8 << 20  # what a worker indexes at a time
MAX_LINE_BYTES = 8 << 20  # several books; a file with longer lines is damaged

_MARK = b"\xef\xbb\xbf"
_NOT_LINES = re.compile(rb"(\xef\xbb\xbf)?\s*(\[|\{\s*\n)")  # an array or a long object
_SHAREGPT = {"human": "user", "gpt": "assistant"}


def list_entries(source: Source, files: list[File]) -> list[Entry]:
    """Return the pieces of all JSONL files. Raises ValueError for arrays and compressed files."""
    tables = find_tables(source, files, "jsonl", "ndjson")
    tables = tables or find_tables(source, files, "json")  # often written by `Dataset.to_json`
    for uri, _, size, *_ in tables[:1]:
        if size and _NOT_LINES.match(source.storage.read(uri, 0, 100)):
            command = f"jq -c '.[]' {uri} > lines.jsonl"
            raise ValueError(f"{uri} is not JSON Lines: convert an array with `{command}`")
    return [
        table._replace(version=f"{table.version}|{start}", start=start)
        for table in tables
        for start in range(0, max(table.size_bytes, 1), PIECE_BYTES)
    ]


def index(source: Source, storage: Storage, entries: pa.Table) -> Iterator[dict[str, Any]]:
    """Yield the rows of `samples` for all lines of these pieces."""
    for entry in entries.to_pylist():
        uri, start = entry["uri"], entry["start"]
        try:
            for offset, line in lines_of(storage, uri, start, entry["size_bytes"]):
                if line is None:
                    message = f"the line is longer than {MAX_LINE_BYTES:,} bytes"
                    yield _row(source, uri, offset, error=failure("index", "too_long", message))
                elif line.removeprefix(_MARK).strip():
                    yield from _index_line(source, uri, offset, line)
        except MISSING as error:
            problem = explain_missing(uri, error, "index")
            yield sample_row(source, f"{uri}#missing-{start}", uri, offset=start, error=problem)


def lines_of(
    storage: Storage, uri: str, start: int, size_bytes: int
) -> Iterator[tuple[int, bytes | None]]:
    """Yield (offset, line) for the lines that begin in the piece at ``start``.

    A line longer than `MAX_LINE_BYTES` is None. ``size_bytes`` is the size of the file.
    """
    if not size_bytes:
        return
    stop = min(start + PIECE_BYTES, size_bytes)
    before = min(start, 1)  # the previous byte shows whether a line begins at ``start``
    first = start - before
    data = storage.read(uri, first, stop - first)
    at = data.find(b"\n") + 1 if before else 0
    if before and not at:
        return
    while at < len(data) and first + at < stop:
        end = data.find(b"\n", at)
        if end < 0:
            data, end = _read_on(storage, uri, first, data, at, size_bytes)
        offset = first + at
        yield offset, data[at:end] if end - at <= MAX_LINE_BYTES else None
        at = end + 1


def _read_on(
    storage: Storage, uri: str, first: int, data: bytes, at: int, size_bytes: int
) -> tuple[bytes, int]:
    """Return ``data`` with the rest of its last line, which begins ``at``, and the line's end."""
    step = 64 << 10
    while first + len(data) < size_bytes and len(data) - at <= MAX_LINE_BYTES:
        more = storage.read(uri, first + len(data), min(step, size_bytes - first - len(data)))
        end = more.find(b"\n")
        data += more
        if end >= 0:
            return data, len(data) - len(more) + end
        if not more:  # the file was truncated after it was listed
            break
        step *= 4
    return data, len(data)


def _index_line(source: Source, uri: str, offset: int, line: bytes) -> Iterator[dict[str, Any]]:
    if source.media == "video":
        try:
            yield from video_rows(source, uri, offset, parse_object(line))
        except TextError as error:
            yield failed_row(source, uri, offset, error.type, f"byte {offset:,}: {error}")
        return
    row = _row(source, uri, offset, length=len(line))
    try:
        values = parse_object(line)
        sample_bytes(source, values)
        others = {k: v for k, v in values.items() if k not in source.media_columns}
        row["metadata"] = to_json(others)
    except TextError as error:
        row["error"] = failure("index", error.type, f"byte {offset:,}: {error}")
    yield row


def _row(source: Source, uri: str, offset: int, **values: Any) -> dict[str, Any]:
    return sample_row(source, f"{uri}#{offset}", uri, offset=offset, **values)


def parse_object(line: bytes) -> dict[str, Any]:
    """Return the object of a line. Raises TextError."""
    try:
        values = parse_json(line.decode("utf-8-sig"))
    except UnicodeDecodeError as error:
        raise TextError("bad_utf8", f"byte {error.start:,} of the line is not UTF-8") from None
    except ValueError as error:
        raise TextError("bad_json", f"the line is not JSON: {error}") from None
    if not isinstance(values, dict):
        raise TextError("bad_json", f"the line is {type(values).__name__}, expected an object")
    return values


def sample_bytes(source: Source, values: Mapping[str, Any]) -> bytes:
    """Return the text of a row as one JSON object, as `operators.text.text_probe` expects it.

    For a web document, the object is {"texts": [...], "images": [...]}. Both lists have the same
    length, and each item is a text or null. Raises TextError for a row without text. Operators
    check the roles, contents and images.
    """
    if source.media == "web":
        return _document_bytes(source, values)
    messages, prompt, response, text = (values.get(name) for name in source.text_columns)
    sample: dict[str, Any]
    if messages is not None:
        sample = {"messages": _messages(messages)}
    elif prompt is not None and response is not None:
        task_input = values.get(source.input_column)
        has_input = source.input_column != source.prompt_column and isinstance(task_input, str)
        if has_input and task_input and isinstance(prompt, str):
            prompt = f"{prompt}\n{task_input}"
        question = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt
        answer = {"role": "assistant", "content": response}
        answers = response if isinstance(response, list) else [answer]  # TRL writes lists
        sample = {"messages": _messages(question) + _messages(answers)}
    elif text is not None:
        sample = {"text": text}
    else:
        names = ", ".join(source.text_columns)
        raise TextError(
            "no_text",
            f"the row has no messages, no prompt with response, and no text: {names}. Set "
            f"`text_column` or the others to some of {', '.join(values)[:100]}",
        )
    return _to_json(sample)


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
        if not isinstance(value, list) or any(not isinstance(v, str | None) for v in value):
            raise TextError("bad_document", f"`{name}` is not a list of texts and nulls")
        lists.append(value)
    texts, images = lists
    if len(texts) != len(images):
        counts = f"{len(texts)} texts and {len(images)} images"
        raise TextError("bad_document", f"the lists have different lengths: {counts}")
    return _to_json({"texts": texts, "images": images})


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


def _messages(value: Any) -> list[dict[str, Any]]:
    """Return messages as a list of {role, content}, also from {from, value} (ShareGPT) or JSON."""
    if isinstance(value, str):
        try:
            value = parse_json(value)
        except ValueError as error:
            raise TextError("bad_messages", f"the messages are not JSON: {error}") from None
    if not isinstance(value, list):
        raise TextError("bad_messages", f"the messages are {type(value).__name__}, not a list")
    messages = []
    for number, message in enumerate(value):
        if isinstance(message, str) and message.startswith("{"):  # from a column of type JSON
            message = parse_object(message.encode())
        if not isinstance(message, dict):
            raise TextError("bad_messages", f"message {number} is {type(message).__name__}")
        if message.get("tool_calls"):
            raise TextError("bad_messages", f"message {number} calls tools: not supported")
        role = message.get("role", message.get("from"))
        if isinstance(role, str):
            role = _SHAREGPT.get(role.lower(), role.lower())
        content = message.get("content", message.get("value"))
        if isinstance(content, list):  # parts, such as {"type": "text", "text": "Hi"}
            texts = [part.get("text") if isinstance(part, dict) else None for part in content]
            content = "<image>" if None in texts else "".join(map(str, texts))
        if isinstance(content, str) and "<image>" in content and "</image>" not in content:
            raise TextError("bad_messages", f"message {number} contains an image: not supported")
        messages.append({"role": role, "content": content})
    return messages


def read_rows(
    source: Source,
    storage: Storage,
    wanted: list[tuple[int, str, int, int]],
    data: list[bytes | None],
    errors: list[dict[str, str] | None],
) -> None:
    """Fill ``data[i]`` with the text of each wanted (i, uri, offset, length), or ``errors[i]``."""
    contents = storage.read_ranges(
        [storage.path(uri) for _, uri, _, _ in wanted],
        [offset for _, _, offset, _ in wanted],
        [offset + length for _, _, offset, length in wanted],
    )
    for (i, uri, _, _), content in zip(wanted, contents, strict=True):
        if isinstance(content, BaseException):
            errors[i] = explain_missing(uri, content)
            continue
        try:
            data[i] = sample_bytes(source, parse_object(content))
        except TextError as error:
            errors[i] = failure("load", error.type, str(error))
