from pathlib import Path

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import digest
from nextscale.tokenize_offline import text

SAMPLES = [
    "A photo of a cat, 3 dogs and 12 birds.",
    "café ☕ 你好 \n\n  two  spaces",
    "don't <|endoftext|> stop",
]


@pytest.fixture(scope="module")
def qwen() -> text.TextTokenizer:
    return text.load()


@pytest.mark.parametrize("sample", SAMPLES)
def test_text_decodes_unchanged_and_gets_no_special_tokens(
    qwen: text.TextTokenizer, sample: str
) -> None:
    ids = qwen.encode(sample)
    assert qwen.decode(ids) == sample
    # The special tokens have the highest ids, starting with `end_of_text`.
    assert max(ids) < qwen.end_of_text


def test_ids_are_those_of_qwen(qwen: text.TextTokenizer) -> None:
    # These ids are published for Qwen2.5.
    assert qwen.encode("Hello world") == [9707, 1879]
    assert qwen.end_of_text == 151_643
    assert qwen.size == 151_665
    assert qwen.decode([151_645]) == "<|im_end|>"


def test_equal_text_in_other_unicode_forms_gives_equal_ids(qwen: text.TextTokenizer) -> None:
    # "é" is written as "e" with a combining accent, and as a single character.
    assert qwen.encode("cafe\u0301") == qwen.encode("caf\u00e9")


def test_each_digit_is_a_separate_token(qwen: text.TextTokenizer) -> None:
    assert len(qwen.encode("2025")) == 4


def build_folder(folder: Path) -> Path:
    tokenizers = pytest.importorskip("tokenizers")
    transformers = pytest.importorskip("transformers")
    bpe = tokenizers.Tokenizer(tokenizers.models.BPE())
    bpe.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    bpe.decoder = tokenizers.decoders.ByteLevel()
    alphabet = tokenizers.pre_tokenizers.ByteLevel.alphabet()
    trainer = tokenizers.trainers.BpeTrainer(
        vocab_size=300, initial_alphabet=alphabet, special_tokens=[text.END_OF_TEXT]
    )
    bpe.train_from_iterator(SAMPLES, trainer)
    fast = transformers.PreTrainedTokenizerFast(tokenizer_object=bpe, eos_token=text.END_OF_TEXT)
    fast.save_pretrained(folder)
    return folder


def test_a_tokenizer_loads_from_a_transformers_folder(tmp_path: Path) -> None:
    source = str(build_folder(tmp_path))
    tokenizer = text.load(source)
    ids = tokenizer.encode(SAMPLES[2])
    assert tokenizer.decode(ids) == SAMPLES[2]
    # The sample contains the name of the special token, which is encoded as plain text.
    assert tokenizer.end_of_text not in ids
    assert tokenizer.end_of_text < tokenizer.size

    # The identity depends on the content of the tokenizer's file.
    identity_before = text.identity(source)
    (tmp_path / "tokenizer.json").write_text("{}")
    assert text.identity(source) != identity_before


def test_a_tokenizer_is_only_loaded_again_after_its_files_have_changed(tmp_path: Path) -> None:
    source = str(build_folder(tmp_path))
    tokenizer = text.load(source)
    assert text.load(source) is tokenizer
    file = tmp_path / "tokenizer.json"
    file.write_bytes(file.read_bytes() + b"\n")
    assert text.load(source) is not tokenizer


def test_a_hub_id_can_select_a_revision_and_downloads_no_weights(hub, tmp_path: Path) -> None:
    folder = build_folder(tmp_path / "words")
    (folder / "model.safetensors").write_bytes(b"large")
    for tag, rows in (("v1", 5_000), ("v2", 6_000)):
        (folder / "config.json").write_text(f'{{"model_type": "gpt2", "vocab_size": {rows}}}')
        hub.publish("lab/words", folder, tag)

    # The identity depends only on the name, and needs no request.
    names = ("lab/words", "lab/words@v1")
    assert text.identity(names[0]) == digest("text", "hub", "lab/words") != text.identity(names[1])
    assert not hub.requests

    # A name without a revision selects the newest one, v2.
    assert [text.num_rows(name) for name in names] == [6_000, 5_000]
    assert text.load(names[1]).encode(SAMPLES[2]) == text.load(str(folder)).encode(SAMPLES[2])
    assert not any("safetensors" in request for request in hub.requests)


def test_identities_differ_by_source(tmp_path: Path) -> None:
    assert text.identity() == text.identity("")
    assert len({text.identity(), text.identity("Qwen/Qwen2.5-7B"), text.identity("other/hub")}) == 3
    with pytest.raises(ConfigError, match="does not contain a text tokenizer"):
        text.identity(str(tmp_path))


@pytest.mark.parametrize("content", [None, "{}", '{"added_tokens": []}'])
def test_a_folder_without_tokenizer_is_rejected(tmp_path: Path, content: str | None) -> None:
    if content:
        (tmp_path / "tokenizer.json").write_text(content)
    with pytest.raises(ConfigError, match=r"^`vocabulary`: .* cannot be loaded"):
        text.load(str(tmp_path))
