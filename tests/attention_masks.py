"""The attention mask as a full matrix, against which tests compare the compact forms."""

import numpy as np


def dense_mask(sequence):
    """Return the attention mask [T, T] of a small pack, with a row per query."""
    keys = np.arange(sequence.num_tokens)
    return (keys >= sequence.key_start[:, None]) & (keys < sequence.key_end[:, None])
