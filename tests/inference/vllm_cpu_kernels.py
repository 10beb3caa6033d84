"""A plugin with which the ordinary (CUDA) wheel of vLLM runs a small model on a CPU.

That wheel has all Python code for CPUs, but not their kernels. These substitutes are slow, and only
decode greedily. A request has a *row* in the current batch, and a *slot* in the engine's state.
"""

import os
from pathlib import Path

import torch

from nextscale.infra.arithmetic import ceil_div

IMAGE_TOKEN = 49190  # This is SmolVLM's id. The requests of vLLM's warm-up do not contain it.


def register():
    """Install the kernels. vLLM calls this function in each of its processes."""
    from vllm import _cpu_ops
    from vllm.model_executor.custom_op import CustomOp
    from vllm.platforms.cpu import CpuArchEnum, CpuPlatform

    # On an unknown architecture and without custom operations, vLLM uses plain PyTorch.
    CpuPlatform.get_cpu_architecture = classmethod(lambda cls: CpuArchEnum.OTHER)
    CustomOp.enabled = classmethod(lambda cls: False)
    torch.ops._C.init_cpu_memory_env = lambda nodes: None
    _cpu_ops.cpu_attn_get_scheduler_metadata = lambda **_: None
    _cpu_ops.gumbel_sample_cpu = lambda logits, *_: logits.argmax(-1)
    _cpu_ops.prepare_prefill_inputs_cpu = copy_prompt_tokens
    _cpu_ops.prepare_pos_seq_lens_cpu = fill_positions
    _cpu_ops.combine_sampled_and_draft_tokens_cpu = copy_sampled_tokens
    _cpu_ops.post_update_cpu = record_sampled_tokens
    _cpu_ops.gather_block_table_cpu = gather_blocks
    _cpu_ops.compute_slot_mapping_cpu = locate_in_cache
    _cpu_ops.cpu_attn_reshape_and_cache = write_to_cache
    _cpu_ops.cpu_attention_with_kv_cache = attend


def spans(values, starts):
    """Yield each request's row, its entry of ``values``, and the start and end of its tokens."""
    for row, value in enumerate(values.tolist()):
        yield row, value, int(starts[row]), int(starts[row + 1])


def copy_prompt_tokens(ids, _next_ids, slots, starts, history, _prompt_lengths, num_computed):
    for _, slot, start, end in spans(slots, starts):
        remaining = history[slot, num_computed[slot] :]
        ids[start:end] = remaining[: end - start]
    if "CRASH_FILE" in os.environ and IMAGE_TOKEN in ids:
        # The file has a byte for each image, also for those of earlier engines.
        with Path(os.environ["CRASH_FILE"]).open("ab") as file:
            file.write(b".")
            is_due = file.tell() == int(os.environ["CRASH_AT_IMAGE"])
        if is_due:
            raise torch.OutOfMemoryError("the test has asked for this error")


def fill_positions(slots, starts, num_computed, positions, lengths):
    lengths.zero_()
    for row, slot, start, end in spans(slots, starts):
        positions[start:end] = num_computed[slot] + torch.arange(end - start)
        lengths[row] = num_computed[slot] + end - start


def copy_sampled_tokens(ids, slots, last_ids, starts, lengths, prompt_lengths, *_):
    """Make the last sampled tokens the next input, and return the indices that need logits."""
    for row, slot, _, end in spans(slots, starts):
        if lengths[row] > prompt_lengths[slot]:
            ids[end - 1] = int(last_ids[slot])
    return starts[1 : len(slots) + 1].long() - 1


def record_sampled_tokens(
    slots, num_computed, last_ids, _counts, sampled, num_sampled, _rejected, starts, history, totals
):
    for row, slot, start, end in spans(slots, starts):
        num_computed[slot] += end - start
        if num_sampled[row]:
            token = int(sampled[row, 0])
            last_ids[slot] = token
            history[slot, totals[slot]] = token
            totals[slot] += 1


def gather_blocks(block_table, output, slots, *_):
    output[: len(slots)] = block_table[slots]


def locate_in_cache(block_table, output, slots, starts, positions, block_size, _, padding):
    output.fill_(padding)
    for _, slot, start, end in spans(slots, starts):
        blocks = block_table[slot, positions[start:end] // block_size]
        output[start:end] = blocks * block_size + positions[start:end] % block_size


def write_to_cache(keys, values, key_cache, value_cache, locations, *_, **__):
    """Store keys and values in their caches, which are [blocks, heads, block size, channels]."""
    block_size = key_cache.shape[2]
    for cache, new in ((key_cache, keys), (value_cache, values)):
        cache[locations // block_size, :, locations % block_size] = new[: len(locations)]


def attend(
    query, key_cache, value_cache, output, query_start_loc, seq_lens, block_table, scale, **_
):
    """Write the causal attention of each request to ``output`` [tokens, heads, channels]."""
    for row, length, start, end in spans(seq_lens, query_start_loc):
        blocks = block_table[row, : ceil_div(length, key_cache.shape[2])]
        keys = key_cache[blocks].transpose(0, 1).flatten(1, 2)[:, :length]
        values = value_cache[blocks].transpose(0, 1).flatten(1, 2)[:, :length]
        num_queries = end - start
        mask = torch.ones(num_queries, length, dtype=torch.bool).tril(length - num_queries)
        output[start:end] = torch.nn.functional.scaled_dot_product_attention(
            query[start:end].transpose(0, 1), keys, values, mask, scale=scale, enable_gqa=True
        ).transpose(0, 1)
