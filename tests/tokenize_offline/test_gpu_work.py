"""What the extraction of codes asks of a GPU: padding, waits of the host, and estimated time.

`pytest -s` prints the estimates.
"""

from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch

from benchmarks.gpu.media import draw_grids
from nextscale.infra.image.pixels import encode_jpeg
from nextscale.infra.networks import latent_codebook
from nextscale.infra.networks.calibration import read_calibration
from nextscale.infra.networks.codebook import Codebook
from nextscale.infra.networks.latent_codebook import LatentCodebook
from nextscale.infra.schema import DOCUMENTS, TOKENS
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.infra.sequence.schedules import Schedules
from nextscale.infra.store.part_files import encode_part
from nextscale.infra.tables.accounting import take_used
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.edits.recipe import PairRecipe
from nextscale.pipelines.engine.unit_reader import split_batches
from nextscale.pipelines.recipes.images import ImageRecipe
from nextscale.pipelines.recipes.sections import Tokenize
from nextscale.pipelines.recipes.videos import VideoRecipe
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.extract_codes.token_tables import token_phases
from nextscale.tokenize_offline import checkpoint, codes, correction
from nextscale.tokenize_offline.correction import Batch, Correction
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from nextscale.tokenize_offline.latent.network import AutoencoderNetwork, LatentNetwork
from nextscale.tokenize_offline.model.settings import Siglip2Settings, TokenizerSettings
from nextscale.tokenize_offline.model.tokenizer import Tokenizer
from nextscale.tokenize_offline.tokenizers.latent import bundled_calibration
from tests.device_work import LAUNCH_S, count_work
from tests.simulated_gpu import simulate_gpu
from tests.tokenize_offline.tiny_latent import TinyLatent

SQUARE = PAPER.nearest(1, 1, 256)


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
    def skip_quantizer(_, batches, *__):
        return [(0 * batch.draws, 0 * batch.draws) for batch in batches]

    monkeypatch.setattr(codes, "quantize", skip_quantizer)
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

    grids, counts = np.unique(draw_grids(1024), axis=0, return_counts=True)
    schedules = [PAPER.nearest(*grid, 256) for grid in grids]
    with count_work() as encoder:
        features = codes.encode_features(
            network, np.zeros((8, 256, 256, 3), np.uint8), SQUARE, 8, "auto"
        )
    batches = [
        Batch(
            features.new_empty(count, features.shape[1], *schedule.grids[-1]),
            schedule,
            np.ones((count, schedule.num_codes), np.int64),
        )
        for schedule, count in zip(schedules, counts, strict=True)
    ]
    with count_work() as quantizer:
        codes.quantize(network, batches, Correction(), 8)

    # Each grid needs a pass of the encoder for every 8 images.
    num_passes = np.ceil(counts / 8).sum()
    device_ms = (num_passes * encoder.device_s + quantizer.device_s) * 1000 / 1024
    num_operations = num_passes * encoder.num_operations + quantizer.num_operations
    launch_ms = num_operations * LAUNCH_S * 1000 / 1024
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
        # The copy has the inputs and the targets of a piece of 3 images, with 8 bytes per code.
        assert (transfers.num_waits, transfers.bytes_to_host) == (1, 2 * 3 * schedule.num_codes * 8)
        transfers.num_waits = transfers.bytes_to_host = 0

        # Decoding copies only the pixels.
        codes.decode(network, encoded.input_codes, schedule)
        assert (transfers.num_waits, transfers.bytes_to_host) == (1, images.nbytes)

        # The third image gets the same codes alone.
        alone = codes.extract(network, images[2:], "c", schedule, Correction(), 1)
    assert np.array_equal(alone.input_codes[0], encoded.input_codes[2])


def test_all_aspect_ratios_of_a_call_wait_once_and_share_the_search_for_bits(monkeypatch):
    grids = [(16, 16), (14, 18), (18, 14), (13, 19)]
    operator = ExtractCodes(tokenizer=TinyLatent(), batch_rows=2)
    searches = []
    search = latent_codebook.approximate
    monkeypatch.setattr(latent_codebook, "approximate", lambda *a: searches.append(1) or search(*a))
    rows = documents([(16 * height, 16 * width) for height, width in grids])
    inputs = list(operator.preprocess(rows))
    monkeypatch.setattr(correction, "uniforms", None)  # The GPU's thread must not draw noise.
    with simulate_gpu() as transfers:
        tokens = operator.infer(rows, inputs)
    assert transfers.num_waits == 1
    assert len(searches) == SQUARE.num_scales
    assert all(any(segments[0]["input_xor"]) for segments in tokens["segments"].to_pylist())


def test_the_tokens_of_an_image_take_little_more_space_than_its_target_codes():
    operator = ExtractCodes(tokenizer=TinyLatent())
    rng = np.random.default_rng(0)
    files = [encode_jpeg(rng.integers(256, size=(256, 256, 3), dtype=np.uint8)) for _ in range(32)]
    rows = [
        {"doc_id": f"{n}", "segments": [{"kind": "image", "image": file, "role": "target"}]}
        for n, file in enumerate(files)
    ]
    tokens = operator(pa.Table.from_pylist(rows, DOCUMENTS))
    data = encode_part(tokens, TOKENS, "doc_id")
    assert (
        pq.read_table(pa.BufferReader(data))
        .sort_by("doc_id")["segments"]
        .equals(tokens.sort_by("doc_id")["segments"])
    )
    num_bytes = len(data) - len(encode_part(tokens[:1], TOKENS, "doc_id"))
    assert num_bytes / 31 < 1.3 * 4 * SQUARE.num_codes
