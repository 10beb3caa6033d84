"""Attention from intervals: equal to attention under the sequence's own dense mask."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.infra.sequence.layout import Image, Text, Vocabulary, layout
from nextscale.packing.attention import (
    _choose_tiles,
    attend,
    build_block_mask,
    build_mask,
    interval_rule,
)
from tests.attention_masks import dense_mask
from tests.schedules import first_scales


def image(num_scales=3, role="target"):
    codes = np.zeros(first_scales(7, num_scales).num_codes, np.int32)
    return Image(first_scales(7, num_scales), codes, codes, role)


def text(length):
    return Text(np.zeros(length, np.int32))


def intervals(*documents):
    sequence = layout(documents, Vocabulary(1, 5))
    return sequence, torch.tensor(sequence.key_start), torch.tensor(sequence.key_end)


def inputs(length, heads=4, kv_heads=2, head_dim=8):
    torch.manual_seed(0)
    return [
        torch.randn(n, length, head_dim, requires_grad=True) for n in (heads, kv_heads, kv_heads)
    ]


def softmax_attention(query, key, value, mask):
    groups = len(query) // len(key)
    scores = query @ key.repeat_interleave(groups, 0).mT / query.shape[-1] ** 0.5
    weights = scores.masked_fill(~mask, float("-inf")).softmax(-1)
    return weights @ value.repeat_interleave(groups, 0)


segment = st.one_of(
    st.integers(1, 300).map(text),
    st.tuples(st.integers(1, 9), st.sampled_from(["target", "condition"])).map(lambda a: image(*a)),
)


@pytest.mark.integration
@settings(max_examples=25, deadline=None)
@given(st.lists(st.lists(segment, min_size=1, max_size=3), min_size=1, max_size=4))
def test_output_and_gradients_equal_softmax_under_the_dense_mask(documents):
    sequence, start, end = intervals(*documents)
    qkv = inputs(sequence.num_tokens)
    dense = torch.from_numpy(dense_mask(sequence))
    attended = attend(*qkv, build_mask(start, end))
    expected = softmax_attention(*qkv, dense)
    torch.testing.assert_close(attended, expected, atol=1e-5, rtol=1e-5)
    output_gradient = torch.randn_like(expected)
    gradients = torch.autograd.grad(attended, qkv, output_gradient)
    for gradient, expected_gradient in zip(
        gradients, torch.autograd.grad(expected, qkv, output_gradient), strict=True
    ):
        torch.testing.assert_close(gradient, expected_gradient, atol=2e-5, rtol=1e-4)


def test_a_pack_without_documents_attends_to_nothing():
    empty = torch.zeros(0, dtype=torch.int64)

    # The output has 4 heads, 0 tokens and 8 values per head.
    assert attend(*inputs(0), build_mask(empty, empty)).shape == (4, 0, 8)


def test_nothing_leaks_from_another_document_or_from_later_positions():
    documents = [text(5), image(4)], [image(6, "condition"), text(270)], [text(3)]
    sequence, start, end = intervals(*documents)
    mask = build_mask(start, end)
    qkv = inputs(sequence.num_tokens)
    before = attend(*qkv, mask)

    # The positions are the ends of the first text, one in its image, and both sides of the last
    # boundary between documents.
    for position in (0, 4, 9, int(start[-1]) - 1, int(start[-1])):
        changed = [part.detach().clone() for part in qkv]
        # Changing a key and a value must affect exactly the queries that may attend to them.
        changed[1][:, position] += 1
        changed[2][:, position] += 1

        # This has one flag per query, which is set if its output changed in any head.
        differs = (attend(*changed, mask) != before).any(dim=2).any(dim=0)
        assert torch.equal(differs, torch.from_numpy(dense_mask(sequence)[:, position]))


def test_every_run_gives_the_same_bits():
    _, start, end = intervals([text(9), image(12)], [text(300)])
    qkv = inputs(len(start))

    # Each run records the output, and the gradients of the queries, keys and values.
    runs = []
    for _ in range(2):
        attended = attend(*qkv, build_mask(start, end))
        runs.append([attended, *torch.autograd.grad(attended.square().sum(), qkv)])
    assert all(torch.equal(a, b) for a, b in zip(*runs, strict=True))


@pytest.mark.parametrize("documents", [32, 64])
def test_mask_memory_grows_linearly_with_the_number_of_documents(documents):
    _, start, end = intervals(*[[text(4), image(5)]] * documents)
    mask = build_mask(start, end)
    num_elements = sum(r.bias.numel() for rows in mask for r in rows if r.bias is not None)
    document_length = len(start) // documents

    # Each document needs at most its own square. A dense mask would grow with `documents`**2.
    assert num_elements <= documents * document_length**2


def test_flex_attention_gets_the_same_mask():
    """FlexAttention itself trains on CUDA only; its rule is evaluated here for every pair."""
    from torch.nn.attention.flex_attention import create_mask

    sequence, start, end = intervals([text(3), image()], [image(role="condition"), text(2)])
    length = sequence.num_tokens
    mask = create_mask(interval_rule(start, end), 1, 1, length, length, device="cpu")
    assert np.array_equal(mask[0, 0].numpy(), dense_mask(sequence))


@pytest.mark.parametrize("text_length", [1, 127, 128, 500])
def test_the_block_mask_equals_the_result_of_testing_all_pairs(text_length):
    from torch.nn.attention.flex_attention import create_block_mask

    documents = [[text(text_length)], [text(9), image(10)], [image(10, "condition"), text(70)]]
    sequence, _, _ = intervals(*documents)
    # The last document pads the sequence to a multiple of the block size of 128.
    _, start, end = intervals(*documents, [text(256 - sequence.num_tokens % 128)])
    mask = build_block_mask(start, end)

    # PyTorch builds the reference by evaluating the rule for every query and key.
    expected = create_block_mask(mask.mask_mod, None, None, len(start), len(start), "cpu")
    assert mask.seq_lengths == expected.seq_lengths

    # The case includes blocks without any masked pair, which are listed separately.
    assert expected.full_kv_num_blocks.any()
    for blocks in ("kv", "full_kv", "q", "full_q"):
        for name in (f"{blocks}_num_blocks", f"{blocks}_indices"):
            torch.testing.assert_close(getattr(mask, name), getattr(expected, name))


@pytest.mark.parametrize(
    ("major_capability", "shared_kib", "widths_with_small_tiles"),
    [(7, 64, [128, 256]), (8, 99, [256]), (12, 99, [256]), (8, 163, []), (9, 227, [])],
    ids=["T4", "L4", "RTX5090", "A100", "H100"],
)
def test_tiles_only_shrink_if_shared_memory_is_too_small(
    major_capability, shared_kib, widths_with_small_tiles
):
    for head_dim in (128, 256):
        tiles = _choose_tiles(head_dim, major_capability, shared_kib << 10)
        assert bool(tiles) == (head_dim in widths_with_small_tiles)
