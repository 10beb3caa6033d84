"""Find the tokenizer that decodes the codes of stored packs."""

from nextscale.packing.codebook import find_codebook
from nextscale.packing.packs import Packs
from nextscale.tokenize_offline.protocol import VisualTokenizer, parse_tokenizer
from nextscale.tokenize_offline.tokenizers.latent import with_codebook


def calibrated_tokenizer(packs: Packs, named: str | None = None) -> VisualTokenizer | None:
    """Recreate the `latent` tokenizer from the calibration in packs. Other packs return None.

    ``named`` is an optional ``--tokenizer`` value, which overrides the autoencoder's location.
    Raises ConfigError if it is invalid, or if the calibration cannot be used.
    """
    if not packs.metadata.tokenizer_id.startswith("latent-"):
        return None
    calibration_path = find_codebook(packs)
    if not calibration_path:
        return None
    tokenizer = parse_tokenizer(named) if named else None
    return with_codebook(tokenizer, calibration_path)
