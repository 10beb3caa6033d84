"""What sampling asks of a GPU: only codes return to the host, and the memory is bounded."""

import copy
from dataclasses import replace

import numpy as np
import pytest
import torch

from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.lab.sampling import sampler as sampling
from nextscale.lab.sampling.sampler import Sampling, sample_images, sample_texts
from tests.lab.sampling.tiny_decoders import PROMPTS, make_model, whole_logits
from tests.simulated_gpu import simulate_gpu

SMALL = PAPER.nearest(1, 1, 64)


def on_gpu(sample, model, *arguments):
    """Return the result on a simulated GPU, and what the host has received for it."""
    with simulate_gpu() as transfers:
        return sample(copy.deepcopy(model).to("cuda"), *arguments), transfers


@pytest.mark.parametrize("head", ["shared", "codebook", "bitwise", "latent"])
def test_the_host_receives_only_the_codes_of_each_scale(head):
    model = make_model(head)
    settings = Sampling(top_k=9, top_p=0.9, seed=5)
    codes, transfers = on_gpu(sample_images, model, PROMPTS, SMALL, settings)
    assert (transfers.bytes_to_host, transfers.num_waits) == (codes.nbytes, SMALL.num_scales)
    # Each image is the same when it is sampled alone on the CPU.
    for number, prompt in enumerate(PROMPTS):
        [single_codes] = sample_images(model, [prompt], SMALL, replace(settings, seed=5 + number))
        assert single_codes.tolist() == codes[number].tolist()


@pytest.mark.nightly
def test_an_image_at_level_1024_sends_less_than_a_megabyte():
    schedule = PAPER.nearest(1, 1, 1024)
    _, transfers = on_gpu(sample_images, make_model("shared"), PROMPTS[:1], schedule, Sampling())
    # The logits would be larger, with 64 values of 4 bytes for each code.
    assert transfers.bytes_to_host <= 1e6 < 4 * 64 * schedule.num_codes


def test_the_host_receives_only_the_sampled_ids_in_each_step_of_a_text():
    model = make_model("shared")
    settings = Sampling(text_temperature=2, max_tokens=12)
    # Id 4 ends a text, so the texts have different lengths.
    texts, transfers = on_gpu(sample_texts, model, PROMPTS, [4], settings)
    lengths = [len(text) for text in texts]
    assert len({*lengths}) > 1
    # An id has 8 bytes, and the host waits once per step until the longest text ends.
    assert (transfers.bytes_to_host, transfers.num_waits) == (8 * sum(lengths), max(lengths))

    # Each text is the same when it is sampled alone on the CPU.
    for number, prompt in enumerate(PROMPTS):
        assert sample_texts(model, [prompt], [4], replace(settings, seed=number)) == [texts[number]]


def test_each_code_uses_the_next_random_number_of_its_seed():
    model = make_model("shared")
    images = sample_images(model, PROMPTS, SMALL, Sampling(temperature=1, guidance=1, seed=7))
    # The reference inverts the cumulative distribution. Each prompt uses the next seed.
    for seed, (prompt, codes) in enumerate(zip(PROMPTS, images, strict=True), 7):
        random_numbers = 1 - torch.rand(
            len(codes), 1, generator=torch.Generator().manual_seed(seed)
        )
        cumulative = whole_logits(model, prompt, SMALL, codes).softmax(1).cumsum(1)
        assert (cumulative < random_numbers).sum(1).tolist() == codes.tolist()


def test_the_logits_of_many_images_are_not_in_memory_together(monkeypatch):
    model = make_model("shared")
    sizes = []
    draw = sampling.draw
    expected = sample_images(model, PROMPTS * 2, SMALL, Sampling())
    # The limit fits the 64 logits per cell of the last scale of one image.
    monkeypatch.setattr(sampling, "MAX_VALUES", 64 * np.prod(SMALL.grids[-1]))
    # Record the number of logits in each call of `draw`.
    monkeypatch.setattr(
        sampling, "draw", lambda x, *rest: sizes.append(x.numel()) or draw(x, *rest)
    )
    assert np.array_equal(sample_images(model, PROMPTS * 2, SMALL, Sampling()), expected)
    # The first scale has a single cell, so all 6 images fit into one chunk.
    assert (sizes[0], max(sizes)) == (6 * 64, sampling.MAX_VALUES)


def test_the_kv_cache_is_allocated_once(monkeypatch):
    model = make_model("shared")
    attend = torch.nn.functional.scaled_dot_product_attention
    keys_and_values = []
    masks = []

    def spy(query, key, value, attn_mask, **options):
        # The tensors stay alive, so that no address is used twice.
        keys_and_values.extend((key, value))
        masks.append(attn_mask)
        return attend(query, key, value, attn_mask, **options)

    def count_allocations():
        return len({tensor.untyped_storage().data_ptr() for tensor in keys_and_values})

    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", spy)
    sample_images(model, PROMPTS, SMALL, Sampling(guidance=(1, 3)))
    # Guidance needs one cache with the text and one without it.
    assert count_allocations() == 2
    # In the end, the keys and the values each fill half of the cache.
    assert keys_and_values[-1].untyped_storage().nbytes() == 2 * keys_and_values[-1].nbytes
    # The mask has a single row for each of the 3 prompts, which all queries share.
    pairs = zip(masks, keys_and_values[::2], strict=True)
    *_, (last_mask, length) = ((mask, key.shape[2]) for mask, key in pairs if mask is not None)
    assert last_mask.shape == (3, 1, 1, length)
    assert masks[-1] is None  # Without their texts, the prompts have equal lengths.

    # Sampling a text needs only one cache.
    keys_and_values.clear()
    sample_texts(model, PROMPTS, (), Sampling(max_tokens=20))
    assert count_allocations() == 1
