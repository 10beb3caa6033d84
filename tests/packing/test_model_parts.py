"""The public parts work in a model of transformers, with every kind of codes and of masks."""

from dataclasses import replace
from functools import cache

import numpy as np
import pytest
import torch
from torch.nn import functional as F

import nextscale
from nextscale.infra.sequence.layout import Image, Text, Vocabulary
from nextscale.infra.sequence.schedules import square
from nextscale.packing.packs import Pack
from tests.packing.guide_examples import create_guide_model
from tests.packing.random_packs import NUM_CODES, TEXT_SIZE, write_random_packs

transformers = pytest.importorskip("transformers")

VOCABULARY = Vocabulary(num_codes=50, text_size=30)
SCHEDULE = square(1, 2, 4, 9)  # Its 102 codes make the packs longer than a block of FlexAttention.
WIDTH = 32


@cache
def _parts(attention: str):
    torch.manual_seed(0)
    config = transformers.Qwen2Config(
        vocab_size=VOCABULARY.first_code,
        hidden_size=WIDTH,
        intermediate_size=WIDTH,
        num_hidden_layers=2,
        num_attention_heads=2,
        num_key_value_heads=1,
        initializer_range=0.3,  # With large weights, every attended input changes the states.
        attn_implementation=attention,
        use_cache=False,
    )
    transformer = transformers.Qwen2Model(config).eval()
    transformer.rotary_emb = nextscale.RotaryEmbedding(head_dim=16, theta=1000.0)
    embedding = nextscale.InputEmbedding(VOCABULARY, WIDTH, code_dim=6)
    torch.nn.init.normal_(embedding.codebook)
    return transformer, embedding


def _tensors(documents) -> nextscale.PackTensors:
    return nextscale.sequence_tensors(nextscale.layout(documents, VOCABULARY), scale_alpha=0.9)


@torch.no_grad()
def _hidden(documents, attention: str) -> torch.Tensor:
    transformer, embedding = _parts(attention)
    pack = _tensors(documents)
    outputs = transformer(
        inputs_embeds=embedding(pack, transformer.embed_tokens(pack.text_ids))[None],
        position_ids=pack.positions[None],
        attention_mask=nextscale.attention_mask(pack, attention),
    )
    return outputs.last_hidden_state[0]


def _documents(seed: int) -> list[list]:
    rng = np.random.default_rng(seed)

    def image(role: str = "target") -> Image:
        return Image(SCHEDULE, *rng.integers(0, 50, (2, SCHEDULE.num_codes)), role)

    def text() -> Text:
        return Text(rng.integers(0, 30, 5))

    return [[image("condition"), text()], [text(), image(), text()], [text()]]


@pytest.fixture(
    params=["sdpa", "eager", "flex_attention", pytest.param("compiled", marks=pytest.mark.nightly)]
)
def attention(request):
    """The name of an implementation. FlexAttention only skips blocks if it is compiled (1 min)."""
    is_compiled = request.param == "compiled"
    with torch.compiler.set_stance("default" if is_compiled else "force_eager"):
        yield "flex_attention" if is_compiled else request.param


@pytest.mark.filterwarnings("ignore:flex_attention called without torch.compile")
def test_states_depend_only_on_earlier_inputs_of_their_document_and_on_their_scale(attention):
    documents = _documents(seed=0)
    others = _documents(seed=1)
    prompt, image, answer = documents[1]
    sequence = nextscale.layout(documents, VOCABULARY)
    is_middle = sequence.document == 1
    before = _hidden(documents, attention)
    torch.testing.assert_close(before, _hidden(documents, "sdpa"), atol=1e-4, rtol=1e-4)

    def find_changed(changed_documents) -> np.ndarray:
        return (_hidden(changed_documents, attention) != before).any(dim=1).numpy()

    # The documents before and after the middle one do not affect it.
    assert not find_changed([others[0], documents[1], others[2]])[is_middle].any()

    # The last text only affects its own positions.
    new_answer = Text((answer.ids + 1) % 30)
    is_changed = find_changed([documents[0], [prompt, image, new_answer], documents[2]])
    assert np.array_equal(np.flatnonzero(is_changed), np.flatnonzero(is_middle)[-5:])

    # The last code of scale 3 is only the input of the lower right cells of scale 4. It must reach
    # all cells of scale 4, including the earlier ones, and no position before them.
    codes = image.input_codes.copy()
    codes[SCHEDULE.code_ends[2] - 1] ^= 1
    new_image = replace(image, input_codes=codes)
    is_changed = find_changed([documents[0], [prompt, new_image, answer], documents[2]])
    first_cell = np.flatnonzero(is_middle & (sequence.scale == 4))[0]
    assert np.array_equal(is_changed, is_middle & (np.arange(len(is_middle)) >= first_cell))


def test_flash_attention_is_refused():
    with pytest.raises(ValueError, match="cannot attend to later cells of a scale"):
        nextscale.attention_mask(_tensors(_documents(seed=0)), "flash_attention_2")


@pytest.mark.parametrize("has_code_head", [False, True])
def test_the_loss_is_the_weighted_cross_entropy_of_the_layouts_targets(has_code_head):
    documents = _documents(seed=0)
    hidden = _hidden(documents, "sdpa")
    pack = _tensors(documents)
    targets = torch.from_numpy(nextscale.layout(documents, VOCABULARY).targets).long()
    first_code = VOCABULARY.first_code
    lm_head = nextscale.VocabularyHead(WIDTH, first_code if has_code_head else VOCABULARY.size)
    code_head = nextscale.CodeHead(_parts("sdpa")[1]) if has_code_head else None

    logits = hidden @ lm_head.weight.T
    if code_head:
        # Each target only competes with the ids of its own head.
        logits = torch.cat([logits, code_head.logits(hidden)], dim=1)
        is_code = torch.arange(VOCABULARY.size) >= first_code
        logits = logits.masked_fill(is_code != (targets >= first_code)[:, None], -torch.inf)
    expected = F.cross_entropy(logits, targets, reduction="none")[pack.loss_index]

    result = nextscale.pack_loss(hidden, pack, lm_head, code_head)
    torch.testing.assert_close(result.cross_entropy, expected)
    torch.testing.assert_close(result.loss, (pack.weights * expected).sum())


LLAMA_3_ROPE = {
    "rope_type": "llama3",
    "rope_theta": 500.0,
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 64,
}


def _language_model(family: str, **options):
    """Return a tiny model with an untied head, and with weights that make positions matter."""
    torch.manual_seed(0)
    sizes = {"hidden_size": WIDTH, "intermediate_size": WIDTH, "num_hidden_layers": 1}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 16}
    rope = {"rope_parameters": LLAMA_3_ROPE} if family == "Llama" else {}
    config_class = getattr(transformers, f"{family}Config")
    config = config_class(vocab_size=TEXT_SIZE, initializer_range=0.3, **sizes, **heads, **rope)
    return transformers.AutoModelForCausalLM.from_config(config, **options)


@pytest.mark.parametrize("family", ["Llama", "Qwen2", "Qwen3"])
def test_the_model_of_the_guide_keeps_the_language_models_loss_on_text(tmp_path, family):
    packs = write_random_packs(tmp_path, "latent", num_packs=1)
    language_model = _language_model(family, attn_implementation="eager")
    language_model.resize_token_embeddings(packs.metadata.vocabulary.first_code)
    ids = torch.arange(40)[None]
    expected = language_model(ids, labels=ids).loss

    model = create_guide_model(packs, language_model)
    sequence = nextscale.layout([[Text(ids[0].numpy())]], packs.metadata.vocabulary)
    torch.testing.assert_close(model(nextscale.sequence_tensors(sequence, 0.9)), expected)
    # The language model still works with ordinary positions.
    torch.testing.assert_close(language_model(ids, labels=ids).loss, expected)


@pytest.mark.parametrize("precision", ["fp32", "bf16", "autocast"])
@pytest.mark.parametrize("kind", NUM_CODES)
def test_the_model_of_the_guide_trains_on_each_kind_of_codes(tmp_path, kind, precision):
    packs = write_random_packs(tmp_path, kind, num_packs=1)
    vocabulary = packs.metadata.vocabulary
    dtype = torch.bfloat16 if precision == "bf16" else torch.float32
    model = create_guide_model(packs, _language_model("Qwen3", dtype=dtype))

    def compute_loss(pack: nextscale.PackTensors) -> torch.Tensor:
        with torch.autocast("cpu", torch.bfloat16, enabled=precision == "autocast"):
            return model(pack)

    # A pack that has lost all its documents has no gradient, and no NaN either.
    compute_loss(nextscale.pack_tensors(Pack(0), vocabulary, scale_alpha=0.9)).backward()
    assert not any(weight.grad.any() for weight in model.parameters())

    pack = nextscale.pack_tensors(packs[0], vocabulary, scale_alpha=0.9)
    compute_loss(pack).backward()
    assert [name for name, weight in model.named_parameters() if not weight.grad.any()] == []

    # Unlike a loss on placeholder ids, this loss depends on which codes are the targets.
    other_targets = replace(pack, target_codes=pack.target_codes.roll(1))
    assert compute_loss(other_targets) != compute_loss(pack)
