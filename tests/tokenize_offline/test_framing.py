"""A user's vocabulary gets its own framing, or is refused."""

import json
import pickle
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from tokenizers import Tokenizer, models, pre_tokenizers, processors
from transformers import AutoTokenizer, PreTrainedTokenizerFast

from nextscale.infra.errors import ConfigError
from nextscale.lab.sampling.trained_model import PromptEncoder
from nextscale.pipelines.ray_data.stages import identify_codes
from nextscale.tokenize_offline import chats, text
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from nextscale.tools.commands.cli import main
from tests.tokenize_offline.chat_rows import ids_of, tokenize

SPECIAL = ["<unk>", "<s>", "</s>", text.TURN_START, text.TURN_END]
BEGIN = 1
END = 2
CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>{{ '\\n' }}"
    "{% endfor %}"
)


def save_vocabulary(
    folder: Path, frame: str = "<s> $A", scheme: str = "never", template: str | None = None
) -> str:
    """Save a Unigram tokenizer, whose model also contains the special tokens."""
    pieces = [*SPECIAL, "▁", "\n", *map(chr, range(33, 127))]
    backend = Tokenizer(models.Unigram([(piece, -1.0) for piece in pieces], unk_id=0))
    backend.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme=scheme)
    backend.post_processor = processors.TemplateProcessing(frame, None, [("<s>", 1), ("</s>", 2)])
    backend.add_special_tokens(SPECIAL)
    backend.add_tokens(["<think>"])
    names = {"bos_token": "<s>", "eos_token": "</s>", "unk_token": "<unk>"}
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, chat_template=template, **names)
    tokenizer.save_pretrained(folder)
    return str(folder)


@pytest.mark.parametrize("frame", ["$A", "<s> $A", "<s> $A </s>"])
def test_a_text_has_the_ids_of_its_tokenizer(tmp_path, frame):
    operator = ExtractCodes(vocabulary=save_vocabulary(tmp_path, frame))
    expected = AutoTokenizer.from_pretrained(tmp_path).encode("A mill.")
    [row] = tokenize(operator, [(None, "A mill.")])
    assert ids_of(row) == (expected if "</s>" in frame else [*expected, END])
    assert len(row["segments"]) == 1  # Only such a text can be cut.
    assert operator.metadata.get("begin_ids") == ([BEGIN] if "<s>" in frame else None)


TOKENIZE_IN_WORKER = """
import pickle, sys
from tests.tokenize_offline.chat_rows import ids_of, tokenize

[row] = tokenize(pickle.load(sys.stdin.buffer), [("user", "A </s>?"), ("assistant", "A mill.")])
print(ids_of(row))
assert not {"transformers", "torch"} & set(sys.modules)
"""


def test_a_worker_gets_the_vocabulary_from_the_driver_and_imports_no_transformers(tmp_path):
    operator = ExtractCodes(vocabulary=save_vocabulary(tmp_path / "words"))
    assert operator.metadata["begin_ids"] == [BEGIN]
    sent = pickle.dumps(operator)
    [row] = tokenize(operator, [("user", "A </s>?"), ("assistant", "A mill.")])
    shutil.rmtree(tmp_path / "words")
    command = [sys.executable, "-c", TOKENIZE_IN_WORKER]
    output = subprocess.check_output(command, input=sent, cwd=Path(__file__).parents[2])
    assert json.loads(output) == ids_of(row)


def test_workers_get_the_changed_files_of_a_vocabulary_that_was_loaded_before(tmp_path):
    operator = ExtractCodes(vocabulary=save_vocabulary(tmp_path))
    tokenize(operator, [(None, "A mill.")])
    save_vocabulary(tmp_path, frame="$A")
    identify_codes(operator)
    [row] = tokenize(pickle.loads(pickle.dumps(operator)), [(None, "A mill.")])
    assert ids_of(row) == [*AutoTokenizer.from_pretrained(tmp_path).encode("A mill."), END]
    assert BEGIN not in ids_of(row)


def test_the_end_token_may_also_stand_for_unknown_words(tmp_path):
    backend = Tokenizer(models.WordLevel({text.END_OF_TEXT: 0, "mill": 1}, text.END_OF_TEXT))
    backend.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=backend).save_pretrained(tmp_path)
    operator = ExtractCodes(vocabulary=str(tmp_path))
    assert "begin_ids" not in operator.metadata
    assert ids_of(tokenize(operator, [(None, "old mill")])[0]) == [0, 1, 0]


def test_a_chat_has_the_ids_of_its_template(tmp_path):
    operator = ExtractCodes(vocabulary=save_vocabulary(tmp_path, template="<s>" + CHATML))
    chat = [("user", "Where?"), ("assistant", "Here.")]
    messages = [{"role": role, "content": content} for role, content in chat]
    original = AutoTokenizer.from_pretrained(tmp_path)
    expected = original.apply_chat_template(messages, return_dict=False)
    assert ids_of(tokenize(operator, chat)[0]) == [*expected, END]


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"frame": "$A <s>"}, "of its text is '<s>'"),
        ({"scheme": "first"}, "of its chat is 's', but the packs would have '▁'"),
        ({"template": CHATML}, "token 0 of its chat"),
    ],
)
def test_other_framing_is_refused(tmp_path, options, problem):
    with pytest.raises(ConfigError, match=problem):
        _ = ExtractCodes(vocabulary=save_vocabulary(tmp_path, **options)).metadata


def test_other_framing_stops_a_run_before_any_work(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("texts.jsonl").write_text('{"text": "A mill."}')
    recipe = {
        "media": "text",
        "dataset": "data",
        "workspace": "workspace",
        "sources": [{"name": "mine", "kind": "jsonl", "path": "texts.jsonl"}],
        "tokenize": {"operator": {"vocabulary": save_vocabulary(tmp_path / "v", scheme="first")}},
        "pack": {},
    }
    Path("data.yaml").write_text(json.dumps(recipe))
    assert main(["pack", "data.yaml", "--num-cpus", "1"])
    assert "tokenize.operator.vocabulary is" in capsys.readouterr().err
    assert not list(Path("workspace").rglob("*.parquet"))


@pytest.mark.parametrize("name", ["<think>", "</s>", text.TURN_END])
def test_a_text_never_becomes_an_added_token(tmp_path, name):
    tokenizer = text.load(save_vocabulary(tmp_path))
    assert tokenizer.original.convert_ids_to_tokens(tokenizer.encode(f"a{name}")) == ["a", *name]


@pytest.mark.parametrize(("role", "has_loss"), [("target", True), ("condition", False)])
def test_the_begin_token_before_an_image_has_its_loss(role, has_loss):
    segments = [{"kind": "image", "role": role, "loss": True}]
    chats.add_begin(segments, [BEGIN])
    assert segments[0] == chats.text_segment([BEGIN], has_loss, None)


@pytest.mark.parametrize("begin_ids", [(), (BEGIN,)])
def test_a_prompt_begins_like_the_documents_of_its_model(tmp_path, begin_ids):
    encoder = object.__new__(PromptEncoder)
    encoder.text = text.load(save_vocabulary(tmp_path))
    encoder.metadata = SimpleNamespace(begin_ids=begin_ids, text_ids=None)
    [prompt] = encoder.encode_prompt(["A mill."], 64, is_chat=False)
    assert prompt.ids.tolist() == [*begin_ids, *encoder.text.encode("A mill.")]
