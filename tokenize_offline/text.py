"""Convert text to token ids with Qwen2.5's vocabulary or any tokenizer of `transformers`.

The default vocabulary is bundled in weights/qwen.tiktoken.xz: Qwen's 151,643 byte-pair ranks (PyPI
package dashscope, Apache-2.0). The pre-tokenization and special tokens of Qwen2.5 are defined here.

The names of added tokens inside a text, special or not, are encoded as ordinary tokens, so that a
caption cannot end a document and a message cannot end another turn.
"""

import base64
import itertools
import json
import lzma
import re
import unicodedata
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, cached_property, lru_cache, partial
from pathlib import Path
from typing import Any, NamedTuple

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.hub import explain_loading, find_checkpoint, hash_file
from nextscale.infra.networks.memory import cache_models
from nextscale.infra.schema import digest, vocabulary_id

END_OF_TEXT = "<|endoftext|>"
TURN_START = "<|im_start|>"
TURN_END = "<|im_end|>"
_OTHER_FILES = ("config.json", "vocab.*", "merges.txt", "*.model")  # A tokenizer may read these.

# tiktoken panics on a million spaces in a row. Splitting such a run adds a few tokens.
_MAX_SPACES = 250_000
_SPACES = re.compile(rf"\s{{{_MAX_SPACES}}}")

# From Qwen2.5's tokenizer.json: contractions, words, digits, punctuation, line ends, spaces.
_PATTERN = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}"
    r"| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)
_NUM_RANKS = 151_643
_QWEN_ROWS = 152_064  # The embedding table of the largest Qwen2.5 model has this many rows.
_SPECIAL = """
    <|endoftext|> <|im_start|> <|im_end|> <|object_ref_start|> <|object_ref_end|> <|box_start|>
    <|box_end|> <|quad_start|> <|quad_end|> <|vision_start|> <|vision_end|> <|vision_pad|>
    <|image_pad|> <|video_pad|> <tool_call> </tool_call> <|fim_prefix|> <|fim_middle|>
    <|fim_suffix|> <|fim_pad|> <|repo_name|> <|file_sep|>
""".split()  # The tokens are listed in the order of their ids.


class TurnTokens(NamedTuple):
    """Ids of the tokens that start and end a chat message in ChatML."""

    start: int
    end: int


@dataclass(frozen=True, eq=False)
class TextEncoder:
    """Converts text to ids."""

    size: int  # Every id is below this number.
    end_of_text: int
    encode: Callable[[str], list[int]]
    turn_tokens: TurnTokens | None  # ChatML's special tokens, if the vocabulary has them.
    begin_ids: tuple[int, ...] = ()  # The ids before each document, such as Llama's <s>.

    def for_workers(self) -> "TextEncoder | None":
        """Return a copy that needs no `transformers`, or None if workers must load their own."""
        if not isinstance(self.encode, _BackendEncoder):
            return None
        return TextEncoder(
            self.size, self.end_of_text, self.encode, self.turn_tokens, self.begin_ids
        )


@dataclass(frozen=True, eq=False, kw_only=True)
class TextTokenizer(TextEncoder):
    """Also converts ids to text."""

    decode: Callable[[Sequence[int]], str]
    original: Any = None  # The tokenizer of `transformers`, or None for the bundled vocabulary.


@dataclass(frozen=True, eq=False)
class _BackendEncoder:
    """Encodes a text with the library `tokenizers`, without framing and without added tokens."""

    settings: str  # The content of a tokenizer.json.
    spellings: dict[int, list[int]]  # The ids that replace each added token.

    def __call__(self, text: str) -> list[int]:
        # Only this method does not track the offsets of the tokens, which saves a fifth.
        [encoding] = self._backend.encode_batch_fast([text], add_special_tokens=False)
        ids: list[int] = encoding.ids
        if self.spellings.keys().isdisjoint(ids):
            return ids
        return [part for id_ in ids for part in self.spellings.get(id_, (id_,))]

    def __reduce__(self) -> tuple[Any, ...]:
        return _BackendEncoder, (self.settings, self.spellings)

    @cached_property
    def _backend(self) -> Any:
        return _parse_backend(self.settings)


def load(source: str = "") -> TextTokenizer:
    """Load the bundled Qwen vocabulary for "", otherwise a tokenizer folder or hub id.

    Raises ConfigError if the source has no tokenizer or no end-of-text token.
    """
    if not source:
        return _load_bundled()
    try:
        with explain_loading(source, "a text tokenizer"):
            folder = _download(source)
        return _load_transformers(source, folder)
    except ConfigError as error:  # A recipe may have several models.
        raise ConfigError(f"`vocabulary`: {error}") from error


def num_rows(source: str = "") -> int:
    """Return the rows of a model's embedding table for this vocabulary. Raises ConfigError.

    Models often have more rows than their tokenizer has ids, so their configuration is read too.
    """
    if not source:
        return _QWEN_ROWS
    from transformers import AutoConfig

    size = load(source).size
    folder = _download(source)
    try:
        config = AutoConfig.from_pretrained(folder, trust_remote_code=False)
        return max(size, int(config.get_text_config().vocab_size))
    except OSError, ValueError:  # The folder contains a tokenizer without a model.
        return size


def identity(source: str = "") -> str:
    """Return a hash of the vocabulary, or of the hub id with its revision, without loading it.

    It is stored with the tokens, so that ids of two vocabularies are never mixed.
    """
    if not source:
        return digest("text", _PATTERN, *_SPECIAL, hash_file(_bundled_path()))
    return vocabulary_id(source)


def _bundled_path() -> Path:
    return Path(__file__).with_name("weights") / "qwen.tiktoken.xz"


@cache
def _load_bundled() -> TextTokenizer:
    """Build Qwen2.5's tokenizer with tiktoken, from the bundled byte-pair ranks."""
    import tiktoken

    lines = lzma.decompress(_bundled_path().read_bytes()).splitlines()
    ranks = {base64.b64decode(token): int(rank) for token, rank in map(bytes.split, lines)}
    special = {name: _NUM_RANKS + i for i, name in enumerate(_SPECIAL)}
    encoding = tiktoken.Encoding(
        "qwen2.5", pat_str=_PATTERN, mergeable_ranks=ranks, special_tokens=special
    )

    def encode(text: str) -> list[int]:
        text = unicodedata.normalize("NFC", text)
        if len(text) < _MAX_SPACES:
            return encoding.encode_ordinary(text)

        # tiktoken panics on very long runs of whitespace, so the text is cut inside them.
        cuts = [match.end() for match in _SPACES.finditer(text)]
        ids: list[int] = []
        for start, stop in itertools.pairwise([0, *cuts, len(text)]):
            ids += encoding.encode_ordinary(text[start:stop])
        return ids

    turn_tokens = TurnTokens(special[TURN_START], special[TURN_END])
    return TextTokenizer(
        encoding.n_vocab, special[END_OF_TEXT], encode, turn_tokens, decode=encoding.decode
    )


def _download(source: str) -> Path:
    """Return the local folder with a text tokenizer's files, without downloading model weights."""
    return find_checkpoint(source).download(("*token*.json", "vocab.*"), also=_OTHER_FILES)


@cache_models(2)  # Loading takes up to seconds, and several checks of a run need the tokenizer.
def _load_transformers(source: str, folder: Path) -> TextTokenizer:
    """Wrap a tokenizer of `transformers`. Raises ConfigError if it has no end-of-text token."""
    from transformers import AutoTokenizer

    with explain_loading(source, "a text tokenizer"):
        try:
            tokenizer = AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
        except Exception as error:  # The library tokenizers raises this base class.
            raise ValueError(str(error)) from error
    vocabulary = tokenizer.get_vocab()
    end = vocabulary.get(END_OF_TEXT, tokenizer.eos_token_id)
    if end is None:
        raise ConfigError(f"text tokenizer {source} lacks {END_OF_TEXT}: choose another one")

    # The tokenizer's own framing surrounds the ids of any text.
    framed = tokenizer("a", return_special_tokens_mask=True)
    num_begin_ids = len(list(itertools.takewhile(bool, framed["special_tokens_mask"])))
    begin_ids = tuple(framed["input_ids"][:num_begin_ids])

    def decode(ids: Sequence[int]) -> str:
        return str(tokenizer.decode(list(ids)))

    turn_tokens = None
    if TURN_START in vocabulary and TURN_END in vocabulary:
        turn_tokens = TurnTokens(vocabulary[TURN_START], vocabulary[TURN_END])
    encode = _create_encoder(tokenizer)
    return TextTokenizer(
        len(tokenizer), int(end), encode, turn_tokens, begin_ids, decode=decode, original=tokenizer
    )


def _create_encoder(tokenizer: Any) -> Callable[[str], list[int]]:
    """Return a function that encodes a text without framing, and without added tokens."""
    if not hasattr(tokenizer, "backend_tokenizer"):
        return partial(tokenizer.encode, add_special_tokens=False, split_special_tokens=True)

    # `split_special_tokens` would still match the added tokens that are not special.
    removed: dict[str, object] = {"added_tokens": [], "truncation": None, "padding": None}
    settings = json.dumps(json.loads(tokenizer.backend_tokenizer.to_str()) | removed)
    backend = _parse_backend(settings)

    # The model itself may also contain added tokens, as Unigram does. They are spelled out.
    spellings = {}
    for id_ in tokenizer.added_tokens_decoder.keys() - {tokenizer.unk_token_id}:
        name = backend.id_to_token(id_)
        if name is not None:
            spellings[id_] = [token.id for char in name for token in backend.model.tokenize(char)]
    return _BackendEncoder(settings, spellings)


@lru_cache(maxsize=1)  # Each task may receive its own copy of the settings.
def _parse_backend(settings: str) -> Any:
    from tokenizers import Tokenizer

    return Tokenizer.from_str(settings)
