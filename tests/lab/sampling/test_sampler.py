"""Sampling agrees with training: what the cache gives, a whole forward pass gives too."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from nextscale.infra.sequence.layout import Image, Text, layout
from nextscale.lab.sampling.sampler import Sampling, draw, sample_images, sample_texts
from nextscale.packing.tensors import sequence_tensors
from nextscale.trainer.model import Decoder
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


def whole_logits(model, prompt, schedule, codes):
    """[N, num_codes] of the positions that predict the image's codes, in one forward pass."""
    image = Image(schedule, codes, codes)
    sequence = layout([[*prompt, image]], model.vocabulary)
    with torch.inference_mode():
        logits = model.logits(sequence_tensors(sequence, 0.9, model.config.image_inputs))
    start = sequence.images[-1].start
    return logits[start : start + len(codes), model.vocabulary.first_code :]


@pytest.mark.parametrize(
    ("row", "choices", "guidance"),
    [
        (0, {}, 1.0),
        (20, {}, 3.0),
        (40, {}, 3.0),
        (7, {"image_inputs": "accumulated", "head": "codebook", "qk_norm": True}, 3.0),
    ],
)
def test_cached_logits_are_those_of_a_whole_forward_pass(
    model, cached_logits, row, choices, guidance
):
    schedule = first_scales(row, 6)
    """Codes are sampled, so that later scales also read codes that are not the likeliest."""
    torch.manual_seed(0)
    of = Decoder(replace(model.config, **choices), model.vocabulary, code_dim=6).eval()
    prompts = [STORY, PROMPT]  # of different lengths
    sampled = sample_images(
        of, prompts, schedule, Sampling(temperature=1, guidance=guidance, seed=3)
    )
    assert sampled.shape == (2, schedule.num_codes)
    for number, (prompt, codes) in enumerate(zip(prompts, sampled, strict=True)):
        expected = whole_logits(of, prompt, schedule, codes)
        if guidance != 1:
            images = [segment for segment in prompt if isinstance(segment, Image)]
            without = whole_logits(of, images, schedule, codes)
            expected = without + guidance * (expected - without)
        found = torch.cat(cached_logits[number::2])
        torch.testing.assert_close(found, expected, atol=2e-4, rtol=1e-4)
        of_codes = [
            logits.log_softmax(-1)[range(len(codes)), codes] for logits in (found, expected)
        ]
        torch.testing.assert_close(*of_codes, atol=3e-4, rtol=1e-5)
        assert expected.std() > 1  # equal because they agree, not because nothing matters
        assert codes.tolist() != expected.argmax(dim=1).tolist()
    assert (sampled[0] != sampled[1]).any()


def test_texts_between_images_have_the_logits_of_a_whole_forward_pass(model, cached_logits):
    prompts = [STORY, STORY[:2], PROMPT]
    boi = model.vocabulary.boi
    texts = sample_texts(model, prompts, (), Sampling(text_temperature=1, max_tokens=5), [boi])
    for number, (prompt, ids) in enumerate(zip(prompts, texts, strict=True)):
        sequence = layout([[*prompt, Text(np.array(ids))]], model.vocabulary)
        with torch.inference_mode():
            expected = model.logits(sequence_tensors(sequence, 0.9, model.config.image_inputs))[
                -6:-1, :boi
            ]
        found = torch.cat(cached_logits[number::3])
        torch.testing.assert_close(found, expected, atol=2e-4, rtol=1e-4)


def test_a_restricted_model_only_writes_its_own_ids_and_stops(model):
    of = Decoder(model.config, model.vocabulary, 6, text_ids=[2, 5, 11]).eval()
    settings = Sampling(text_temperature=100)
    texts = sample_texts(of, [PROMPT] * 20, [11], settings, [model.vocabulary.boi])
    assert {id_ for text in texts for id_ in text[:-1]} == {2, 5}
    assert {text[-1] for text in texts} == {11}


def test_greedy_codes_are_the_likeliest_of_a_whole_forward_pass(model):
    schedule = first_scales(20, 6)
    codes = sample_images(model, [STORY], schedule, GREEDY)[0]
    assert len(set(codes.tolist())) > 3
    assert codes.tolist() == whole_logits(model, STORY, schedule, codes).argmax(dim=1).tolist()


def test_guidance_moves_the_codes_and_needs_a_prompt(model, cached_logits):
    guided = Sampling(temperature=0, guidance=(1, 1, 3.0))
    codes = sample_images(model, [PROMPT], first_scales(20, 4), guided)[0]
    plain = sample_images(model, [PROMPT], first_scales(20, 4), GREEDY)[0]
    assert codes.tolist() != plain.tolist()
    assert all(torch.equal(cached_logits[i], cached_logits[4 + i]) for i in (0, 1))
    expected, without = (
        whole_logits(model, text, first_scales(20, 4), codes) for text in (PROMPT, [])
    )
    found = torch.cat(cached_logits[2:4])
    start = first_scales(20, 4).code_ends[1]
    expected = (without + 3 * (expected - without))[start:]
    torch.testing.assert_close(found, expected, atol=2e-4, rtol=1e-4)
    alone = sample_images(model, [[]], first_scales(20, 4), GREEDY)[0]
    assert alone.tolist() == without_guidance(model).tolist()


def without_guidance(model):
    return sample_images(model, [[]], first_scales(20, 4), Sampling(temperature=0, guidance=3.0))[0]


def test_a_seed_gives_one_image_and_another_seed_another(model):
    first, again, other = (
        sample_images(model, [PROMPT], first_scales(7, 5), Sampling(seed=seed))[0].tolist()
        for seed in (1, 1, 2)
    )
    assert first == again != other


def test_draws_follow_the_chances():
    logits = torch.tensor([2.0, 1.0, 0.0, -1.0]).repeat(20_000, 1)
    drawn = draw(logits, Sampling(temperature=2.0), [torch.Generator().manual_seed(0)])
    found = np.bincount(drawn, minlength=4) / 20_000
    np.testing.assert_allclose(found, (logits[0] / 2).softmax(0), atol=0.015)


@pytest.mark.parametrize("top_k", [0, 1, 2, 5])
@pytest.mark.parametrize("top_p", [1.0, 0.9, 0.5, 1e-6])
def test_top_k_and_top_p_leave_what_a_search_leaves(top_k, top_p):
    torch.manual_seed(2)
    logits = 2 * torch.randn(3, 7)
    of = Sampling(temperature=1, top_k=top_k, top_p=top_p)
    drawn = draw(logits.repeat(4_000, 1), of, [torch.Generator().manual_seed(0)])
    for row in range(3):
        ranked = sorted(range(7), key=lambda code: -logits[row, code])
        ranked = ranked[: top_k or 7]
        chances = logits[row].softmax(0)
        whole = float(chances[ranked].sum())
        reached = 0.0
        left = set()
        for code in ranked:
            if reached < top_p * whole:
                left.add(code)
            reached += float(chances[code])
        assert set(drawn[row::3].tolist()) == left


def test_the_least_temperature_is_greedy():
    logits = torch.tensor([[0.0, 30.0, -30.0]]).repeat(50, 1)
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
