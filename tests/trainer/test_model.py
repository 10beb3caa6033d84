"""The decoder: nothing leaks between documents or backwards in scale, packed equals unpacked."""

import copy
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from nextscale.infra.sequence.layout import Image, Text, Vocabulary, layout
from nextscale.infra.sequence.paper_schedules import ROWS
from nextscale.packing.tensors import sequence_tensors
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.training import train_config
from nextscale.trainer.config import ModelConfig
from nextscale.trainer.model import Decoder
from tests.schedules import first_scales

VOCABULARY = Vocabulary(num_codes=40, text_size=30)  # This is the vocabulary of `model`.
WIDE = 38
TALL = 2


def _image(schedule=WIDE, scales=4, role="target", seed=0, loss=True):
    codes = np.random.default_rng(seed).integers(
        0, 40, (2, first_scales(schedule, scales).num_codes)
    )
    return Image(first_scales(schedule, scales), codes[0], codes[1], role, loss)


def _text(*ids, loss=True):
    return Text(np.array(ids), loss)


def _documents():
    return [
        [_text(1, 2, 3), _image(seed=1), _text(4, 5)],
        [_image(TALL, 3, "condition", seed=2), _text(6, 7), _image(TALL, 5, seed=3), _text(8)],
        [_text(9, 10, 11, 12)],
    ]


def _tensors(model, documents):
    return sequence_tensors(layout(documents, VOCABULARY), 0.9)


def _logits(model, documents):
    with torch.inference_mode():
        return model.logits(_tensors(model, documents))


def test_changing_one_document_changes_no_logit_of_another(model):
    documents = _documents()
    before = _logits(model, documents)
    document_of_position = layout(documents, VOCABULARY).document
    # These documents have the same lengths, but other text ids and codes.
    changed = [
        [_text(29, 28, 27), _image(seed=71), _text(26, 25)],
        [_image(TALL, 3, "condition", seed=72), _text(24, 23), _image(TALL, 5, seed=73), _text(22)],
        [_text(21, 20, 19, 18)],
    ]
    for index in range(3):
        mixed = [*documents[:index], changed[index], *documents[index + 1 :]]
        differs = (_logits(model, mixed) != before).any(dim=1).numpy()
        # The first position is skipped, because it may be a <boi>, which does not change.
        assert differs[document_of_position == index][1:].all()
        assert not differs[document_of_position != index].any()


def test_a_document_gives_the_same_logits_alone_and_packed(model):
    documents = _documents()
    packed = _logits(model, documents)
    document_of_position = layout(documents, VOCABULARY).document
    for index, segments in enumerate(documents):
        alone = _logits(model, [segments])
        torch.testing.assert_close(
            alone, packed[document_of_position == index], atol=1e-4, rtol=1e-4
        )


@pytest.mark.parametrize(
    "shape",
    [
        "demo",
        "demo_captions",
        "demo_model",
        ModelConfig(head_dim=128, rope_theta=1e6),  # The recipes train_* start from Qwen2.5-VL.
        ModelConfig(attention_bias=False, qk_norm=True),  # Qwen3
        ModelConfig(attention_bias=False, rope_divisors=(1.0,) * 8 + (8.0,) * 8),  # Llama 3
    ],
)
def test_the_documented_conversion_to_transformers_keeps_the_hidden_states(shape):
    pytest.importorskip("transformers")
    page = (Path(__file__).parents[2] / "docs/guides/read-packs.md").read_text(encoding="utf-8")
    # This extracts the guide's Python block that defines `convert` and `hidden_states`.
    [code] = [part.split("```")[0] for part in page.split("```python\n") if "def convert" in part]
    namespace = {}
    exec(code, namespace)  # The code comes from our own documentation.
    if isinstance(shape, str):
        shape = train_config(load_recipe(shape)).model
    model = Decoder(shape, VOCABULARY, code_dim=6, text_ids=range(13))
    tensors = _tensors(model, _documents())
    with torch.no_grad():
        for parameter in model.parameters():  # Biases and norms must differ from their defaults.
            parameter.add_(0.02 * torch.randn_like(parameter))
        hidden_states = namespace["hidden_states"](namespace["convert"](model), model, tensors)
        torch.testing.assert_close(hidden_states, model.hidden(tensors), atol=1e-4, rtol=1e-4)


def test_a_text_token_does_not_attend_to_later_tokens(model):
    before = _logits(model, [[_text(1, 2, 3, 4, 5)]])
    after = _logits(model, [[_text(1, 2, 3, 9, 9)]])
    assert torch.equal(before[:3], after[:3])
    assert not torch.equal(before[3], after[3])


@pytest.mark.parametrize("scale", [1, 2, 3, 4])
def test_no_position_sees_its_own_scales_codes_or_later_ones(model, scale):
    """Other input codes at scale s change only positions of scales > s and what follows."""
    image = _image(seed=5)
    # Every input code of the given scale is increased by 1, modulo the 40 codes.
    grids = ROWS[WIDE].grids
    start = sum(h * w for h, w in grids[: scale - 1])
    codes = image.input_codes.copy()
    codes[start : start + grids[scale - 1][0] * grids[scale - 1][1]] += 1
    changed = Image(first_scales(WIDE, 4), codes % 40, image.target_codes)

    documents = [[_text(1, 2), image, _text(3)]]
    sequence = layout(documents, VOCABULARY)
    before = _logits(model, documents)
    after = _logits(model, [[_text(1, 2), changed, _text(3)]])
    differs = (before != after).any(dim=1).numpy()
    predicted_scale = np.where(sequence.target_scale > 0, sequence.target_scale, 0)
    is_earlier = (predicted_scale > 0) & (predicted_scale <= scale)
    assert not differs[is_earlier].any()
    # The first two positions are the text before the image.
    assert not differs[:2].any()
    assert differs[predicted_scale > scale].all()
    # The codes of the last scale are only targets, so no position reads them.
    assert differs.any() == (scale < 4)


def test_target_codes_are_never_inputs(model):
    image = _image(seed=5)
    other = Image(first_scales(WIDE, 4), image.input_codes, (image.target_codes + 1) % 40)
    assert torch.equal(_logits(model, [[image]]), _logits(model, [[other]]))


def test_cells_of_a_scale_attend_to_each_other(model):
    """Changing the last code of scale 2 changes the logits of every cell of scale 3."""
    image = _image(seed=5)
    codes = image.input_codes.copy()
    last_of_scale_2 = sum(h * w for h, w in ROWS[WIDE].grids[:2]) - 1
    codes[last_of_scale_2] = (codes[last_of_scale_2] + 1) % 40
    changed = Image(first_scales(WIDE, 4), codes, image.target_codes)
    differs = (_logits(model, [[image]]) != _logits(model, [[changed]])).any(dim=1)
    sequence = layout([[image]], VOCABULARY)
    assert differs.numpy()[sequence.scale == 3].all()


def test_text_after_a_condition_image_depends_on_its_finest_codes(model):
    image = _image(role="condition", seed=6)
    codes = image.input_codes.copy()
    codes[-1] = (codes[-1] + 1) % 40
    changed = Image(first_scales(WIDE, 4), codes, image.target_codes, "condition")
    before = _logits(model, [[image, _text(1)]])
    after = _logits(model, [[changed, _text(1)]])
    assert not torch.equal(before[-1], after[-1])


def test_the_logits_of_boi_depend_on_the_number_of_scales(model):
    three_scales, four_scales = (
        _logits(model, [[_text(1), _image(scales=k, seed=3)]]) for k in (3, 4)
    )
    # Position 0 is the text, and position 1 is <boi>.
    assert torch.equal(three_scales[0], four_scales[0])
    assert not torch.equal(three_scales[1], four_scales[1])


def _gradients(model, documents, loss_scale=1.0):
    model.zero_grad(set_to_none=True)
    loss = model(_tensors(model, documents)).loss
    (loss * loss_scale).backward()
    return loss.detach(), {name: p.grad.clone() for name, p in model.named_parameters()}


def test_packed_loss_is_the_sum_of_unpacked_losses(model):
    documents = _documents()
    packed, packed_gradients = _gradients(model, documents)
    losses, parts = zip(*(_gradients(model, [d]) for d in documents), strict=True)
    torch.testing.assert_close(packed, sum(losses), atol=0, rtol=1e-5)
    for name, gradient in packed_gradients.items():
        total = sum(part[name] for part in parts)
        # The tolerance is relative to the largest value of each gradient.
        scale = max(float(total.abs().max()), 1e-6)
        torch.testing.assert_close(gradient / scale, total / scale, atol=1e-4, rtol=0)


def test_every_parameter_gets_a_gradient_from_a_pack_without_images(model):
    """ZeRO ranks must agree on which gradients exist, whatever their packs hold."""
    model.zero_grad(set_to_none=True)
    model(_tensors(model, [[_text(1, 2, 3)]])).loss.backward()
    assert all(p.grad is not None for p in model.parameters())
    assert not model.vision.codebook.grad.any()


def test_bf16_gives_nearly_the_same_loss_and_finite_gradients(model):
    expected = model(_tensors(model, _documents())).loss
    bf16_model = copy.deepcopy(model).bfloat16()
    loss = bf16_model(_tensors(model, _documents())).loss
    loss.backward()
    torch.testing.assert_close(loss, expected, rtol=0.05, atol=0)
    assert all(torch.isfinite(p.grad).all() for p in bf16_model.parameters())


def test_recomputed_layers_run_twice_and_change_no_gradient(model):
    pack = _tensors(model, _documents())
    model.zero_grad()
    model(pack).loss.backward()
    expected_gradients = [parameter.grad.clone() for parameter in model.parameters()]
    model.zero_grad()
    layer_calls = []
    hooks = [
        layer.register_forward_pre_hook(lambda *_: layer_calls.append(1)) for layer in model.layers
    ]
    model.num_recomputed = len(model.layers)
    model(pack).loss.backward()
    model.num_recomputed = 0
    for hook in hooks:
        hook.remove()
    assert len(layer_calls) == 2 * len(model.layers)
    assert all(
        map(
            torch.equal,
            expected_gradients,
            [parameter.grad for parameter in model.parameters()],
            strict=True,
        )
    )
    model.zero_grad()


def test_the_codebook_head_has_a_softmax_for_text_and_one_for_codes(model):
    decoder = Decoder(replace(model.config, head="codebook"), VOCABULARY, 6, text_ids=range(1, 9))
    pack = _tensors(decoder, _documents())
    result = decoder(pack)
    first_code = decoder.rows.first_code
    logits = decoder.logits(pack)[pack.loss_index]
    targets = decoder.row_of_id[pack.targets]
    # The mask hides the codes from text targets, and the text ids from code targets.
    is_other_kind = (torch.arange(decoder.rows.size) < first_code) != (targets < first_code)[
        :, None
    ]
    expected = torch.nn.functional.cross_entropy(
        logits.masked_fill(is_other_kind, -torch.inf), targets, reduction="none"
    )
    torch.testing.assert_close(result.cross_entropy, expected, atol=1e-4, rtol=1e-4)

    # The gradients also equal those of the masked softmax.
    weights = [decoder.code_head.weight, decoder.lm_head.weight, decoder.embed_tokens.weight]
    gradients, expected_gradients = (
        torch.autograd.grad(loss, weights) for loss in (result.loss, expected @ pack.weights)
    )
    torch.testing.assert_close(gradients, expected_gradients, atol=1e-2, rtol=1e-3)
