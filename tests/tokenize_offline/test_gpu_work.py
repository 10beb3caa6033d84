"""What the extraction of codes asks of a GPU: padding, waits of the host, and estimated time.

`pytest -s` prints the numbers of BENCHMARKS.md.
"""

from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pytest
import torch

from nextscale.infra.image.pixels import encode_jpeg
from nextscale.infra.networks.calibration import read_calibration
from nextscale.infra.networks.codebook import Codebook
from nextscale.infra.networks.latent_codebook import LatentCodebook
from nextscale.infra.schema import DOCUMENTS
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.infra.sequence.schedules import Schedules
from nextscale.infra.tables.accounting import take_used
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.workers import split_batches
from nextscale.pipelines.recipes.images import ImageRecipe
from nextscale.pipelines.recipes.pairs import PairRecipe
from nextscale.pipelines.recipes.recipe import Tokenize
from nextscale.pipelines.recipes.videos import VideoRecipe
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.extract_codes.token_tables import token_phases
from nextscale.tokenize_offline import checkpoint, codes
from nextscale.tokenize_offline.correction import Correction, Encoded
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from nextscale.tokenize_offline.latent.network import AutoencoderNetwork, LatentNetwork
from nextscale.tokenize_offline.model.settings import Siglip2Settings, TokenizerSettings
from nextscale.tokenize_offline.model.tokenizer import Tokenizer
from nextscale.tokenize_offline.tokenizers.latent import bundled_calibration
from tests.device_work import LAUNCH_S, count_work
from tests.simulated_gpu import simulate_gpu

# How many of 1,000 photographs, one of each class of ImageNet, have each grid at level 256.
PHOTOGRAPHS = {
    (14, 18): 325,
    (13, 19): 236,
    (18, 14): 92,
    (19, 13): 77,
    (16, 16): 52,
    (13, 18): 49,
    (18, 13): 31,
    (14, 17): 29,
    (12, 20): 17,
    (16, 15): 17,
    (15, 16): 10,
    (17, 15): 9,
    (20, 12): 9,
    (15, 17): 9,
    (17, 14): 8,
    (12, 21): 6,
    (21, 12): 4,
    (11, 22): 3,
    (10, 24): 3,
    (11, 21): 3,
    (24, 10): 2,
    (10, 25): 2,
    (23, 11): 2,
    (21, 11): 2,
    (11, 23): 1,
    (8, 29): 1,
    (9, 26): 1,
}
SQUARE = PAPER.nearest(1, 1, 256)


def draw_grids(count):
    shares = np.array([*PHOTOGRAPHS.values()]) / 1000
    return [*map(tuple, np.random.default_rng(0).choice([*PHOTOGRAPHS], count, p=shares))]


@dataclass(frozen=True)
class Counting:
    """A tokenizer with a cell per pixel, which notes the sizes of its batches."""

    schedules = Schedules(PAPER.levels, 1)
    num_codes = 8
    bitwise = True
    identity = "counting"

    def load(self, device):
        vars(self).update(codebook=Codebook(torch.eye(3, device=device), True), batches=[])
        return self

    def encode(self, pixels):
        assert torch.is_autocast_enabled("cuda")
        self.batches.append(len(pixels))
        return pixels


def token_phase(recipe_class, folder):
    kind = {"kind": "pairs", "format": "uno"} if recipe_class is PairRecipe else {"kind": "folder"}
    source = Source(name="a", path=str(folder), media=recipe_class.media, **kind)
    settings = {"sources": (source,), "tokenizer": Counting(), "tokenize": Tokenize()}
    recipe = recipe_class(dataset="a", workspace=str(folder), **settings)
    [phase] = token_phases(recipe, TableRecord("documents/a", "f", "r", "doc_id", ()))
    return phase


def documents(grids, num_frames=1):
    files = {grid: encode_jpeg(np.zeros((*grid, 3), np.uint8)) for grid in {*grids}}
    images = ({"kind": "image", "image": files[grid], "role": "target"} for grid in grids)
    rows = [{"doc_id": f"{n}", "segments": [image] * num_frames} for n, image in enumerate(images)]
    return pa.Table.from_pylist(rows, DOCUMENTS)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("recipe_class", "num_frames", "num_images"),
    [
        (ImageRecipe, 1, 10_000),
        (PairRecipe, 2, 2048),
        (VideoRecipe, 3, 1536),
        (VideoRecipe, 5, 2560),
    ],
)
def test_photographs_need_little_padding(
    recipe_class, num_frames, num_images, tmp_path, monkeypatch
):
    # Only the batches of the encoder matter here, so the quantizer is replaced by zeros.
    def skip_quantizer(_, features, grids, *__):
        return Encoded(*np.zeros((3, len(features), sum(h * w for h, w in grids)), int))

    monkeypatch.setattr(codes, "encode", skip_quantizer)
    phase = token_phase(recipe_class, tmp_path)
    [operator] = phase.operators
    rows = documents(draw_grids(num_images // num_frames), num_frames)
    # This call resets the counters.
    take_used()
    with simulate_gpu():
        for batch in split_batches(rows, phase.pool.device_rows):
            assert operator(batch)["error"].null_count == len(batch)
    batch_sizes = operator.tokenizer.batches
    usage = take_used()
    print(f"{sum(batch_sizes) / num_images:.2f} encoded images per image")
    # All batches have the same size, so that the codes do not depend on the other rows.
    assert {*batch_sizes} == {8}
    # Padding adds at most 15% to the number of encoded images.
    assert sum(batch_sizes) <= 1.15 * num_images
    assert (usage["network_rows"], usage["padded_rows"]) == (
        sum(batch_sizes),
        sum(batch_sizes) - num_images,
    )


@pytest.mark.parametrize("level", [64, 256, 512, 1024])
def test_a_gpu_receives_at_most_200_mb_of_pixels(level):
    # An image has about level x level pixels of 3 bytes each. `200 << 20` is 200 MiB.
    assert ExtractCodes(level=level).gpu_images * level**2 * 3 <= 200 << 20


def default_network(device, num_channels=128):
    """Return the tokenizer `latent` with the architecture of its default model, without weights."""
    from diffusers import AutoencoderKL

    autoencoder = object.__new__(AutoencoderNetwork)
    blocks = ["DownEncoderBlock2D"] * 4, ["UpDecoderBlock2D"] * 4
    widths = [num_channels * factor for factor in (1, 2, 4, 4)]
    with torch.device(device):
        autoencoder.network = AutoencoderKL(3, 3, *blocks, widths, 2)
        autoencoder.has_time_axis = False
    calibration = read_calibration(str(bundled_calibration(32)))
    return LatentNetwork(autoencoder, LatentCodebook.from_calibration(calibration).to(device))


def full_network(device):
    """Return the tokenizer of train_tokenizer_full.yaml."""
    sizes = "siglip2", 32768, 32, 8, 1.0, (256, 512, 512), (2, 2, 4)
    with torch.device(device):
        return Tokenizer(
            TokenizerSettings(*sizes, siglip2=Siglip2Settings(), teacher_dim=1152)
        ).eval()


@pytest.mark.nightly
@pytest.mark.parametrize("create", [default_network, full_network])
def test_a_photograph_takes_less_than_2_ms(create, monkeypatch):
    """It would take 20 ms or more in fp32, with batches of 16 among 64 documents."""
    network = create("meta")
    # Tensors on the `meta` device have no values to copy, so `cpu` returns zeros.
    monkeypatch.setattr(torch.Tensor, "cpu", lambda x: torch.zeros(x.shape, dtype=x.dtype))

    # This returns the estimated milliseconds on the device, and for launching the operations.
    def count(num_images):
        images = np.zeros((num_images, 256, 256, 3), np.uint8)
        with count_work() as work:
            codes.extract(network, images, ["a"] * num_images, SQUARE, Correction(), 8)
        return np.array([work.device_s, work.num_operations * LAUNCH_S]) * 1000

    # The quantizer runs once for up to 4 batches of the encoder.
    one_batch_ms = count(8)
    four_batches_ms = count(32)
    encoder_ms = (four_batches_ms - one_batch_ms) / 3

    # For 1024 photographs, each grid needs an encoder pass per 8 images and a quantizer pass per
    # 32.
    _, images_per_grid = np.unique(draw_grids(1024), axis=0, return_counts=True)
    total_ms = np.ceil(images_per_grid / 8).sum() * encoder_ms + np.ceil(
        images_per_grid / 32
    ).sum() * (one_batch_ms - encoder_ms)
    device_ms, launch_ms = total_ms / 1024
    print(f"{device_ms:.2f} ms on the device, {launch_ms:.2f} ms to launch")
    assert max(device_ms, launch_ms) < 2


@pytest.mark.parametrize("name", ["nextscale", "latent"])
def test_encoding_and_decoding_each_copy_only_their_result_to_the_host(name):
    schedule = PAPER.nearest(1, 1, 64)
    images = np.random.default_rng(0).integers(0, 256, (3, 64, 64, 3), np.uint8)
    with simulate_gpu() as transfers:
        network = default_network("cuda", 32) if name == "latent" else checkpoint.load("", "cuda")
        transfers.num_waits = transfers.bytes_to_host = 0
        # The three images have the ids "a", "b" and "c", and `batch_rows` is 1.
        encoded = codes.extract(network, images, "abc", schedule, Correction(), 1)
        # The copy has the inputs and the targets of a group of 4 images, with 8 bytes per code.
        assert (transfers.num_waits, transfers.bytes_to_host) == (1, 2 * 4 * schedule.num_codes * 8)
        transfers.num_waits = transfers.bytes_to_host = 0

        # Decoding copies only the pixels.
        codes.decode(network, encoded.input_codes, schedule)
        assert (transfers.num_waits, transfers.bytes_to_host) == (1, images.nbytes)

        # The third image gets the same codes alone.
        alone = codes.extract(network, images[2:], "c", schedule, Correction(), 1)
    assert np.array_equal(alone.input_codes[0], encoded.input_codes[2])
