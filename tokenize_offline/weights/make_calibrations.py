"""Write the bundled calibrations of the tokenizer `latent`.

python -m nextscale.tokenize_offline.weights.make_calibrations FOLDER_OF_IMAGES
"""

import sys
from pathlib import Path

import torch
from torch import Tensor

from nextscale.infra.image.pixels import decode
from nextscale.tokenize_offline.latent.calibrate import encode_levels, fit_calibration
from nextscale.tokenize_offline.latent.network import AutoencoderNetwork
from nextscale.tokenize_offline.tokenizers.latent import Latent, bundled_calibration

DEFAULT = Latent()


@torch.inference_mode()
def encode_folder(folder: Path) -> dict[int, Tensor]:
    """Return the default autoencoder's latents for all images in a folder, by level."""
    images = [decode(path.read_bytes()).rgb for path in sorted(folder.iterdir())]
    network = AutoencoderNetwork(DEFAULT.files, torch.device("cpu"))
    return encode_levels(network, DEFAULT.schedules, images)


def write_calibrations(latents: dict[int, Tensor]) -> None:
    """Fit calibrations with 32 and 64 bits to the latents, and overwrite the bundled files."""
    for bits in 32, 64:
        calibration = fit_calibration(DEFAULT.files, DEFAULT.schedules, latents, bits)
        bundled_calibration(bits).write_bytes(calibration.to_bytes())


if __name__ == "__main__":
    write_calibrations(encode_folder(Path(sys.argv[1])))
