"""Tests for the authors of tokenizers, which pytest runs for a subclass:

class TestMine(TokenizerTests):
    tokenizer = MyTokenizer(weights="mine.pt")
"""

import pickle
from collections.abc import Hashable, Iterator
from functools import lru_cache
from typing import Any, cast

import numpy as np
import torch

from nextscale.infra.image.pixels import Pixels
from nextscale.infra.networks.codebook import average_cells
from nextscale.infra.sequence.schedules import Schedule
from nextscale.infra.sequence.segments import is_in_range
from nextscale.tokenize_offline.codes import decode, extract, to_unit
from nextscale.tokenize_offline.correction import Correction
from nextscale.tokenize_offline.protocol import (
    Network,
    VisualTokenizer,
    parse_tokenizer,
    tokenizer_id,
)

_NO_NOISE = Correction(rate=0.0)


class TokenizerTests:
    """Checks what extraction, packs and the trainer assume. It uses the lowest level."""

    tokenizer: VisualTokenizer
    device = "cpu"
    is_trained = True  # Set this to False for random weights, which cannot reconstruct images.

    @property
    def network(self) -> Network:
        return _load(cast(Hashable, self.tokenizer), self.device)

    def examples(self) -> Iterator[tuple[Schedule, Pixels]]:
        """Yield a synthetic image for the first and for the last schedule of the lowest level."""
        schedules = self.tokenizer.schedules
        lowest = schedules.at(min(schedules.levels))
        for schedule in dict.fromkeys([lowest[0], lowest[-1]]):
            y, x, channel = np.indices((*schedules.image_size(schedule), 3))
            waves = np.sin(y / (9 + 4 * channel)) * np.cos(x / (17 - 3 * channel))
            yield schedule, (128 + 100 * waves).astype(np.uint8)

    def test_workers_receive_the_same_tokenizer(self) -> None:
        received = pickle.loads(pickle.dumps(parse_tokenizer(self.tokenizer, "tokenizer")))
        assert received == self.tokenizer, "use a frozen dataclass without weights in its fields"
        assert tokenizer_id(received) == tokenizer_id(self.tokenizer), "`identity` is not stable"

    def test_codebook_is_the_declared_one(self) -> None:
        tokenizer = self.tokenizer
        codebook = self.network.codebook
        assert codebook.bitwise == tokenizer.bitwise, "`bitwise` differs in the codebook"
        num_codes = 2 ** len(codebook.vectors) if codebook.bitwise else len(codebook.vectors)
        assert num_codes == tokenizer.num_codes, f"the codebook has {num_codes} codes"
        assert codebook.vectors.dtype == torch.float32, "the vectors must be float32"
        assert codebook.device.type == torch.device(self.device).type, "use the given device"
        if codebook.gains is not None:
            for schedules in tokenizer.schedules.levels.values():
                max_scales = max(schedule.num_scales for schedule in schedules)
                assert len(codebook.gains) >= max_scales, "a scale has no gain"

    @torch.inference_mode()
    def test_features_and_pixels_fit_the_schedules(self) -> None:
        for schedule, image in self.examples():
            pixels = to_unit([image], self.device)
            features = self.network.encode(pixels)
            expected = (1, self.network.codebook.vectors.shape[1], *schedule.grids[-1])
            assert features.shape == expected, f"features are {features.shape}, not {expected}"
            decoded = self.network.decode(features)
            assert decoded.shape == pixels.shape, f"{pixels.shape} became {decoded.shape}"
            assert decoded.isfinite().all(), "decoded pixels are not finite"

    @torch.inference_mode()
    def test_nearest_codes_are_sorted(self) -> None:
        if self.tokenizer.bitwise:
            return
        schedule, image = next(self.examples())
        features = self.network.encode(to_unit([image], self.device))
        rows = average_cells(features, schedule.grids[-1])
        k = min(4, self.tokenizer.num_codes)
        search = self.network.nearest  # type: ignore[attr-defined]
        index, distance = search(rows, 0, k)
        assert index.shape == distance.shape == (*rows.shape[:2], k), "return [B, n, k] twice"
        assert index.dtype == torch.int64, "codes must be int64"
        assert (distance.diff(dim=-1) >= 0).all(), "the nearest code must come first"
        assert search(rows, 0, 1)[0].equal(index[..., :1]), "the nearest code depends on k"

    def test_codes_do_not_depend_on_other_images(self) -> None:
        schedule, image = next(self.examples())
        alone = extract(self.network, [image], ["a"], schedule, Correction(), batch_rows=2)
        pair = [image, 255 - image]
        together = extract(self.network, pair, ["a", "b"], schedule, Correction(), batch_rows=2)

        is_equal = np.array_equal(alone.input_codes[0], together.input_codes[0])
        assert is_equal, "codes are random or depend on the batch: call `eval()` in `load`"
        assert is_in_range(together.input_codes, self.tokenizer.num_codes), "a code is too large"
        has_noise = (together.input_codes != together.target_codes).any()
        assert has_noise, "self-correction changes no code: divide the distances by their unit"

    def test_images_are_reconstructed(self) -> None:
        if not self.is_trained:
            return
        for schedule, image in self.examples():
            codes = extract(self.network, [image], ["a"], schedule, _NO_NOISE).target_codes
            error = np.square(decode(self.network, codes, schedule)[0] - image.astype(float))
            assert error.mean() < image.var() / 2, "the decoded image is not similar to its input"


@lru_cache(maxsize=1)
def _load(tokenizer: Any, device: str) -> Network:
    """Load a tokenizer's network once for all its tests."""
    return tokenizer.load(torch.device(device))
