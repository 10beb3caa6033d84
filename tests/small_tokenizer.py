"""A tokenizer with few channels and random weights, which encodes many images quickly."""

from pathlib import Path

from nextscale.tokenize_offline import checkpoint
from nextscale.tokenize_offline.model.settings import TokenizerSettings
from nextscale.tokenize_offline.model.tokenizer import Tokenizer


def write_small_tokenizer(path: Path) -> None:
    settings = TokenizerSettings(
        num_codes=256,
        encoder_channels=(8, 8, 8),
        decoder_channels=(8, 8, 8),
        semantic_channels=(8, 8),
    )
    checkpoint.save(Tokenizer(settings), path)
