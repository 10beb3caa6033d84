"""Convert the texts of a document to token segments, as plain text or as ChatML messages."""

from collections.abc import Sequence
from itertools import zip_longest
from typing import Any, NoReturn

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError
from nextscale.tokenize_offline.text import TURN_END, TURN_START, TextEncoder, TextTokenizer

ROLES = (None, "system", "user", "assistant")  # A text with the role None is not a message.
SPEAKERS = {"condition": "user", "target": "assistant"}
"""Maps the role of an image to the role of the chat message that contains it."""

_TRIAL_TEXT = "The river runs past  the old mill.\n\nIt has 12 windows."
# The system message avoids a template's default one, and the last message its empty reasoning.
_TRIAL_CHAT = (
    {"role": "system", "content": "Be brief."},
    {"role": "user", "content": "Where is the mill?"},
    {"role": "assistant", "content": "At the river."},
    {"role": "user", "content": "Thank you."},
)


def text_segment(ids: list[int], loss: bool, sample_id: str | None) -> dict[str, Any]:
    """Return a text segment with the fields of `schema.TOKEN_SEGMENT`."""
    return {
        "kind": "text",
        "loss": loss,
        "text_ids": ids,
        "sample_id": sample_id,
    }


def as_messages(segments: Sequence[dict[str, Any]], task: str) -> list[dict[str, Any]]:
    """Turn the document of an image or an edit into a chat, by giving each text a role.

    Texts that the model is trained on, such as captions and reasoning, become assistant messages.
    The prompt of a generated image becomes a user message, and is excluded from the loss.
    """
    messages = []
    for index, segment in enumerate(segments):
        if segment["kind"] == "text":
            is_image_prompt = task == "t2i" and index == 0
            is_response = segment["loss"] and not is_image_prompt
            segment = segment | {
                "role": "assistant" if is_response else "user",
                "loss": is_response,
            }
        messages.append(segment)
    return messages


class Transcript:
    """Collects the token segments of a document, with its messages in ChatML.

    A message is ``<|im_start|>role\\n``, its texts and images, ``<|im_end|>`` and ``\\n``, as in
    the templates of Qwen2.5 and Qwen2.5-VL. Unlike these templates, this class does not add a
    default system message ("You are a helpful assistant." in Qwen2.5-VL) to a chat without one.

    The parts are encoded separately, as during inference. Only the content and ``<|im_end|>`` can
    count towards the loss. Adding a message raises DecodeError if the vocabulary lacks the special
    tokens of ChatML.
    """

    def __init__(self, tokenizer: TextEncoder) -> None:
        self.tokenizer = tokenizer
        self.segments: list[dict[str, Any]] = []
        self._open_role: str | None = None  # None means that no message is open.
        self._last_content: dict[str, Any] = {}  # The text or image that was added last.

    def add_text(self, text: str, role: str | None, loss: bool, sample_id: str | None) -> None:
        """Append a text. Two texts in a row are separate messages, even with the same role.

        Args:
            text: The text to tokenize.
            role: The speaker of the chat message, or None for plain text.
            loss: Whether the model is trained to predict this text.
            sample_id: The sample that the text comes from, if any.
        """
        segment = text_segment(self.tokenizer.encode(text), loss, sample_id)
        self._switch_message(role, segment)
        if role is None:
            self.segments.append(segment)
        else:
            self._append_ids(segment["text_ids"], loss=loss)

    def add_image(self, segment: dict[str, Any], role: str | None) -> None:
        """Append an image segment, inside a message of the speaker ``role`` unless that is None."""
        self._switch_message(role, segment)
        self.segments.append(segment)

    def end_message(self) -> bool:
        """Close the open message, and return whether there was one.

        The end token counts towards the loss if the message's last text or image does.
        """
        is_open = self._open_role is not None
        turn_tokens = self.tokenizer.turn_tokens
        if is_open and turn_tokens is not None:
            self._append_ids([turn_tokens.end], loss=self._last_content["loss"])
            self._append_ids(self.tokenizer.encode("\n"), loss=False)
        self._open_role = None
        return is_open

    def start_answer(self) -> None:
        """Append the header of the assistant's message, which a model continues."""
        self._switch_message("assistant", text_segment([], loss=False, sample_id=None))

    def _switch_message(self, role: str | None, segment: dict[str, Any]) -> None:
        """Close and open messages as needed, to put ``segment`` into a message of ``role``.

        The open message continues unless the role changes, or a text follows a text. The role None
        means content outside any message. The caller appends the segment itself.
        """
        is_text_after_text = segment["kind"] == "text" and self._last_content.get("kind") == "text"
        if role != self._open_role or is_text_after_text:
            self.end_message()
        self._last_content = segment

        if role is not None and self._open_role is None:
            if self.tokenizer.turn_tokens is None:
                raise DecodeError("no_turn_marks", "the vocabulary does not support chats")
            header = [self.tokenizer.turn_tokens.start, *self.tokenizer.encode(f"{role}\n")]
            self._append_ids(header, loss=False)
        self._open_role = role

    def _append_ids(self, ids: list[int], *, loss: bool) -> None:
        """Append token ids. They join the last text segment if it has the same sample and loss."""
        last = self.segments[-1] if self.segments else None
        sample_id = self._last_content["sample_id"]
        if last and (last["kind"], last["loss"], last["sample_id"]) == ("text", loss, sample_id):
            last["text_ids"] += ids
        else:
            self.segments.append(text_segment(ids, loss, sample_id))


def add_begin(segments: list[dict[str, Any]], begin_ids: Sequence[int]) -> None:
    """Put a vocabulary's begin token before the segments of a document or a prompt, in place.

    It is part of the prompt, and is dropped with it for classifier-free guidance.
    """
    if not begin_ids or not segments:
        return
    first = segments[0]
    if first["kind"] == "text":
        first["text_ids"] = [*begin_ids, *first["text_ids"]]
    else:
        # A page that starts with a segment without loss could not be cut.
        has_loss = first["loss"] and first["role"] == "target"
        segments.insert(0, text_segment(list(begin_ids), has_loss, sample_id=None))


def check_framing(tokenizer: TextTokenizer, source: str) -> None:
    """Raise ConfigError unless our ids for a text and a chat equal those of a user's tokenizer."""
    original = tokenizer.original
    if original is None:
        return

    def fail(problem: str) -> NoReturn:
        raise ConfigError(f"tokenize.operator.vocabulary is {source}: {problem}. Use another one")

    def compare(what: str, ids: list[int], expected: list[int]) -> None:
        if expected[len(ids) :] == [tokenizer.end_of_text]:  # `add_end` appends it to a document.
            expected = expected[:-1]
        for position, pair in enumerate(zip_longest(expected, ids)):
            if pair[0] != pair[1]:
                theirs, ours = (
                    "nothing" if id_ is None else repr(original.convert_ids_to_tokens(id_))
                    for id_ in pair
                )
                fail(f"token {position} of {what} is {theirs}, but the packs would have {ours}")

    expected = original.encode(_TRIAL_TEXT)
    ids = [*tokenizer.begin_ids, *tokenizer.encode(_TRIAL_TEXT)]
    compare("its text", ids, expected)

    for id_, token in original.added_tokens_decoder.items():
        if id_ != original.unk_token_id and id_ in tokenizer.encode(token.content):
            fail(f"a text could become its added token {token.content!r}")

    if tokenizer.turn_tokens is None:
        return
    transcript = Transcript(tokenizer)
    for message in _TRIAL_CHAT:
        transcript.add_text(message["content"], message["role"], loss=False, sample_id=None)
    transcript.end_message()
    add_begin(transcript.segments, tokenizer.begin_ids)
    ids = [id_ for segment in transcript.segments for id_ in segment["text_ids"]]
    if original.chat_template:
        from jinja2 import TemplateError

        try:
            rendered = original.apply_chat_template(list(_TRIAL_CHAT), tokenize=False)
        except (TemplateError, TypeError, ValueError) as error:
            fail(f"its chat template fails ({' '.join(str(error).split())})")
        expected = original.encode(rendered, add_special_tokens=False)
    else:
        turns = (f"{TURN_START}{m['role']}\n{m['content']}{TURN_END}\n" for m in _TRIAL_CHAT)
        expected = original.encode("".join(turns))
    compare("its chat", ids, expected)


def add_end(segments: list[dict[str, Any]], tokenizer: TextEncoder, is_chat: bool) -> None:
    """Append the end-of-text token to the segments of a document, in place.

    If the last segment is a text with loss, or the end of a chat, the token is appended to it.
    Otherwise, such as after an image, it gets its own segment with loss, so that the model still
    learns to end the document.
    """
    last = segments[-1]
    if last["kind"] == "text" and (last["loss"] or is_chat):
        last["text_ids"].append(tokenizer.end_of_text)
    else:
        segments.append(text_segment([tokenizer.end_of_text], loss=True, sample_id=None))
