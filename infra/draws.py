"""Reproducible random numbers, each of which names its purpose.

A *draw* is a hash of a purpose, a seed and an id, so it depends neither on the order of rows nor on
workers. Two choices with the same draw would be correlated: if resampling kept the lowest tenth of
a topic and inversion took the same tenth, the topic would have no text-to-image document.
"""

import hashlib
from enum import Enum, unique


@unique
class Purpose(Enum):
    """What a draw decides. The value is the template of the text that is hashed.

    Add a member for each new random choice, with a template that starts with its name.
    """

    # Paid answers, validation splits and appended packs depend on these, so they must never change.
    RESAMPLING = "resampling {seed} {id}"
    SUBTOPIC_ORDER = "subtopic order {seed} {id}"
    VALIDATION_SPLIT = "6271{id}"
    CAPTION_STYLE = "{seed}{id}/{option}"
    CAPTION_CHOICE = "{seed}{id}/choice"
    QUESTION = "{seed}{id}:prompt"

    INVERSION = "inversion {seed} {id}"
    DROPPED_PROMPT = "dropped prompt {seed} {id}"
    REQUEST = "request {seed} {id}"
    SUBJECT_INPUTS = "subject inputs {seed} {id}"
    CALIBRATION = "calibration {seed} {id}"
    SEARCH_INDEX = "search index {seed} {id}"

    # These choose the samples that people see, or from which numbers are estimated.
    EXAMPLES = "examples {seed} {id}"
    INSPECTION = "inspection {seed} {id}"
    VERIFICATION = "verification {seed} {id}"
    ESTIMATE = "estimate {seed} {id}"
    BOOTSTRAP = "bootstrap {seed} {id}"
    CAPTION_COUNT = "caption count {seed} {id}"
    REPLACED_RESULTS = "replaced results {seed} {id}"

    # These belong to the lab.
    RANDOM_ARM = "random arm {seed} {id}"
    TOKENIZER_COMPARISON = "tokenizer comparison {seed} {id}"
    TOKENIZER_SUBSET = "tokenizer subset {seed} {id}"
    TOKENIZER_FILE_VALIDATION = "{seed}{id}"  # The bundled tokenizer's split depends on this text.
    TOKENIZER_VALIDATION = "tokenizer validation {seed} {id}"


def uniform(purpose: Purpose, id_: str, seed: int = 0, option: str = "") -> float:
    """Return a number in [0, 1), which is below p for a fraction p of all ids.

    ``option`` distinguishes several draws for one id, if the purpose's template has this field.
    """
    return _hash(purpose.value.format(id=id_, seed=seed, option=option)) / 2**64


def uniform_sql(purpose: Purpose, id_sql: str, seed: int = 0) -> str:
    """Return the DuckDB expression of `uniform`, for an expression that gives the id."""
    prefix, suffix = purpose.value.format(id="{id}", seed=seed, option="").split("{id}")
    text = f"'{prefix}' || {id_sql} || '{suffix}'"
    return f"(('0x' || substr(md5({text}), 1, 16))::UBIGINT::DOUBLE / 2.0**64)"


def derive_seed(purpose: Purpose, id_: str = "", seed: int = 0) -> int:
    """Return a seed for a random generator. It has 31 bits, which any server's integers hold."""
    return int(uniform(purpose, id_, seed) * 2**31)


def _hash(text: str) -> int:
    """Return the first 8 bytes of a text's MD5, which DuckDB can compute too."""
    return int.from_bytes(hashlib.md5(text.encode(), usedforsecurity=False).digest()[:8], "big")
