"""Sampling agrees with training: what the cache gives, a whole forward pass gives too."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from nextscale.infra.sequence.layout import Image, Text, layout
from nextscale.lab.sampling.sampler import Sampling, draw, sample_images, sample_texts
from nextscale.packing.tensors import sequence_tensors
from nextscale.trainer.model import Decoder
from tests.lab.sampling.tiny_decoders import whole_logits
from tests.schedules import first_scales

PROMPT = [Text(np.array([3, 1, 4, 1, 5]))]
GREEDY = Sampling(temperature=0, guidance=1)


def _image(schedule, num_scales, role, seed):
    codes = np.random.default_rng(seed).integers(
        0, 40, first_scales(schedule, num_scales).num_codes
    )
    return Image(first_scales(schedule, num_scales), codes, codes, role)


# A document with two images before the one that is sampled: one that it wrote, one that it was
# shown, in other shapes and numbers of scales.
STORY = [
    *PROMPT, _image(33, 5, "target", 6), Text(np.array([2, 7])), _image(3, 3, "condition", 5),
    Text(np.array([9])),
]  # fmt: skip


@pytest.mark.parametrize(
    ("row", "choices", "guidance"),
    [
        (0, {}, 1.0),
        (20, {}, 3.0),
        (40, {}, 3.0),
        (7, {"image_inputs": "accumulated", "head": "codebook", "qk_norm": True}, 3.0),
    ],
)
def test_cached_logits_match_a_full_forward_pass(model, cached_logits, row, choices, guidance):
    """Codes are sampled, so that later scales also read codes that are not the likeliest."""
    schedule = first_scales(row, 6)
    torch.manual_seed(0)
    decoder = Decoder(replace(model.config, **choices), model.vocabulary, code_dim=6).eval()
    # The prompts have different lengths.
    prompts = [STORY, PROMPT]
    sampled = sample_images(
        decoder, prompts, schedule, Sampling(temperature=1, guidance=guidance, seed=3)
    )
    assert sampled.shape == (2, schedule.num_codes)
    for number, (prompt, codes) in enumerate(zip(prompts, sampled, strict=True)):
        expected = whole_logits(decoder, prompt, schedule, codes)
        # The unconditional pass of guidance keeps the prompt's images and drops its texts.
        if guidance != 1:
            images = [segment for segment in prompt if isinstance(segment, Image)]
            unconditional = whole_logits(decoder, images, schedule, codes)
            expected = unconditional + guidance * (expected - unconditional)
        # The recorded logits alternate between the two prompts.
        actual = torch.cat(cached_logits[number::2])
        torch.testing.assert_close(actual, expected, atol=2e-4, rtol=1e-4)
        log_probabilities = [
            logits.log_softmax(-1)[range(len(codes)), codes] for logits in (actual, expected)
        ]
        torch.testing.assert_close(*log_probabilities, atol=3e-4, rtol=1e-5)
        # The comparison would prove nothing if all logits were nearly equal.
        assert expected.std() > 1
        assert codes.tolist() != expected.argmax(dim=1).tolist()
    assert (sampled[0] != sampled[1]).any()


def test_texts_between_images_have_the_logits_of_a_whole_forward_pass(model, cached_logits):
    prompts = [STORY, STORY[:2], PROMPT]
    boi = model.vocabulary.boi
    texts = sample_texts(model, prompts, (), Sampling(text_temperature=1, max_tokens=5), [boi])
    for number, (prompt, ids) in enumerate(zip(prompts, texts, strict=True)):
        sequence = layout([[*prompt, Text(np.array(ids))]], model.vocabulary)
        with torch.inference_mode():
            # The five positions before the last one predict the five sampled tokens.
            expected = model.logits(sequence_tensors(sequence, 0.9))[-6:-1, :boi]
        # The recorded logits alternate between the three prompts.
        actual = torch.cat(cached_logits[number::3])
        torch.testing.assert_close(actual, expected, atol=2e-4, rtol=1e-4)


def test_a_restricted_model_only_writes_its_own_ids_and_stops(model):
    restricted_model = Decoder(model.config, model.vocabulary, 6, text_ids=[2, 5, 11]).eval()
    # The high temperature makes all allowed ids about equally likely. Id 11 ends a text.
    settings = Sampling(text_temperature=100)
    texts = sample_texts(restricted_model, [PROMPT] * 20, [11], settings, [model.vocabulary.boi])
    assert {id_ for text in texts for id_ in text[:-1]} == {2, 5}
    assert {text[-1] for text in texts} == {11}


def test_greedy_codes_are_the_likeliest_of_a_whole_forward_pass(model):
    schedule = first_scales(20, 6)
    codes = sample_images(model, [STORY], schedule, GREEDY)[0]
    # The comparison would prove little if nearly all codes were equal.
    assert len(set(codes.tolist())) > 3
    assert codes.tolist() == whole_logits(model, STORY, schedule, codes).argmax(dim=1).tolist()


def test_guidance_changes_only_its_scales_and_has_no_effect_without_a_prompt(model, cached_logits):
    guided = Sampling(temperature=0, guidance=(1, 1, 3.0))
    codes = sample_images(model, [PROMPT], first_scales(20, 4), guided)[0]
    unguided_codes = sample_images(model, [PROMPT], first_scales(20, 4), GREEDY)[0]
    assert codes.tolist() != unguided_codes.tolist()

    # Each call records four scales. The first two are not guided, so they are equal.
    assert all(torch.equal(cached_logits[i], cached_logits[4 + i]) for i in (0, 1))

    # The last two scales are guided with strength 3.
    expected, unconditional = (
        whole_logits(model, text, first_scales(20, 4), codes) for text in (PROMPT, [])
    )
    actual = torch.cat(cached_logits[2:4])
    start = first_scales(20, 4).code_ends[1]
    expected = (unconditional + 3 * (expected - unconditional))[start:]
    torch.testing.assert_close(actual, expected, atol=2e-4, rtol=1e-4)

    # With an empty prompt, guidance changes nothing.
    unprompted_codes = sample_images(model, [[]], first_scales(20, 4), GREEDY)[0]
    assert unprompted_codes.tolist() == without_guidance(model).tolist()


def without_guidance(model):
    return sample_images(model, [[]], first_scales(20, 4), Sampling(temperature=0, guidance=3.0))[0]


def test_the_seed_determines_the_image(model):
    first, same_seed, other_seed = (
        sample_images(model, [PROMPT], first_scales(7, 5), Sampling(seed=seed))[0].tolist()
        for seed in (1, 1, 2)
    )
    assert first == same_seed != other_seed


def test_codes_are_drawn_with_their_softmax_probabilities():
    logits = torch.tensor([2.0, 1.0, 0.0, -1.0]).repeat(20_000, 1)
    drawn = draw(logits, Sampling(temperature=2.0), [torch.Generator().manual_seed(0)])
    frequencies = np.bincount(drawn, minlength=4) / 20_000
    # The temperature divides the logits by 2. The tolerance allows for sampling error.
    np.testing.assert_allclose(frequencies, (logits[0] / 2).softmax(0), atol=0.015)


@pytest.mark.parametrize("top_k", [0, 1, 2, 5])
@pytest.mark.parametrize("top_p", [1.0, 0.9, 0.5, 1e-6])
def test_top_k_and_top_p_keep_the_same_codes_as_a_plain_loop(top_k, top_p):
    torch.manual_seed(2)
    logits = 2 * torch.randn(3, 7)
    settings = Sampling(temperature=1, top_k=top_k, top_p=top_p)
    # Each of the 3 rows is drawn 4,000 times, so that every allowed code occurs.
    drawn = draw(logits.repeat(4_000, 1), settings, [torch.Generator().manual_seed(0)])
    for row in range(3):
        ranked = sorted(range(7), key=lambda code: -logits[row, code])
        # A `top_k` of 0 keeps all 7 codes.
        ranked = ranked[: top_k or 7]
        probabilities = logits[row].softmax(0)
        top_k_mass = float(probabilities[ranked].sum())
        cumulative_mass = 0.0
        kept_codes = set()
        for code in ranked:
            if cumulative_mass < top_p * top_k_mass:
                kept_codes.add(code)
            cumulative_mass += float(probabilities[code])
        assert set(drawn[row::3].tolist()) == kept_codes


def test_a_tiny_temperature_samples_greedily():
    logits = torch.tensor([[0.0, 30.0, -30.0]]).repeat(50, 1)
    # Dividing the logits by this temperature overflows float32. Code 1 has the largest logit.
    drawn = draw(logits, Sampling(temperature=1e-45), [torch.Generator().manual_seed(0)])
    assert drawn.tolist() == [1] * 50


@pytest.mark.parametrize(
    ("wrong", "message"),
    [({"temperature": -1}, "temperature is -1"), ({"top_k": -1}, "top_k is -1"),
     ({"top_p": 0}, "top_p is 0"), ({"guidance": -0.1}, "guidance is -0.1"),
     ({"temperature": float("nan")}, "temperature is nan"),
     ({"guidance": float("inf")}, "guidance is inf")],
)  # fmt: skip
def test_impossible_settings_are_rejected(wrong, message):
    with pytest.raises(ValueError, match=message):
        Sampling(**wrong)
