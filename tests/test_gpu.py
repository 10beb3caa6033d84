"""Everything that uses a GPU gives the results of the CPU.

Without a GPU, the tests use `tests.simulated_gpu`. `make test-gpu` runs them on a real one.
`tests.null_gpu` also runs them, but only up to the comparison, because it computes no values.
"""

import copy
import time
from contextlib import nullcontext
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest
import torch
import transformers

from benchmarks.cuda_training import record_waits
from benchmarks.training_work import MODELS, VOCABULARY, full_pack
from nextscale.infra.image.pixels import encode_jpeg, images_of, resize_crop
from nextscale.infra.networks.devices import choose_dtype
from nextscale.infra.schema import DOCUMENTS, ERROR_TYPE
from nextscale.infra.sequence.layout import Image, Text, Vocabulary, layout
from nextscale.infra.sequence.paper_schedules import PAPER, nearest_row
from nextscale.infra.training.distributed import Ranks
from nextscale.lab.sampling.sampler import Sampling, sample_images, sample_texts
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.operators.image.image_classifier import ImageClassifier
from nextscale.operators.image.image_embedding import ImageEmbedding
from nextscale.operators.image.probe import Probe
from nextscale.operators.image.similarity import CaptionSimilarity
from nextscale.operators.image.topics import Topics
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.video.flow.optical_flow import Flow
from nextscale.operators.vlm.caption import Caption
from nextscale.packing.loss import fused_linear_cross_entropy
from nextscale.packing.packs import open_packs
from nextscale.packing.tensors import sequence_tensors
from nextscale.tokenize_offline import checkpoint, codes
from nextscale.tokenize_offline.correction import Correction
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from nextscale.tokenize_offline.latent.bf16_encoder import Bf16Encoder
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale
from nextscale.trainer.config import ModelConfig
from nextscale.trainer.export import export, load_model
from nextscale.trainer.log import StepTotals
from nextscale.trainer.memory import layer_bytes
from nextscale.trainer.model import Decoder
from nextscale.trainer.train import train
from tests.gpu_table import report
from tests.lab.sampling.tiny_decoders import PROMPTS, make_model
from tests.null_gpu.launch import CURRENT_CARD
from tests.operators.conftest import save_clip, save_tiny_qwen  # noqa: F401
from tests.simulated_gpu import Transfers, is_on_gpu, simulate_gpu
from tests.tokenize_offline.tiny_latent import TinyLatent, create_autoencoder
from tests.trainer.conftest import log_of, run_config  # noqa: F401

IS_REAL = torch.cuda.is_available()
SQUARE = nearest_row(1, 1)
needs_values = pytest.mark.skipif(bool(CURRENT_CARD), reason="cannot run without values")
# PyTorch's compiler reads this attribute.
pytestmark = pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor")


@pytest.fixture(autouse=True)
def prepare_cuda(monkeypatch):
    if IS_REAL:  # The many models of these tests would reach the limit of compiled variants.
        torch.compiler.reset()
    if CURRENT_CARD:  # cuDNN does not start on a null GPU, and operators would enable it again.
        torch.backends.cuda.enable_cudnn_sdp(False)
        torch.backends.cudnn.enabled = False
        monkeypatch.setattr(torch._C, "_set_cudnn_enabled", lambda _: None)


def on_both(compute):
    """Return ``compute(device)`` for the CPU and the GPU. With a real one, report its speed."""
    if CURRENT_CARD:
        compute("cuda")
        pytest.skip("ran without an error, but has no values to compare")

    results = []
    seconds = []
    for device in ("cpu", "cuda"):
        with nullcontext() if IS_REAL or device == "cpu" else simulate_gpu():
            results.append(compute(device))
        if IS_REAL:
            started_s = time.perf_counter()
            compute(device)
            seconds.append(time.perf_counter() - started_s)
    if IS_REAL:
        report(f"{seconds[1] * 1000:.0f} ms, {seconds[0] / seconds[1]:.1f} times the CPU's speed")
    return results


@pytest.fixture(scope="module")
def batch(photos):
    files = [(photos / name).read_bytes() for name in ("rocket.jpg", "coffee.png")]
    columns = {"bytes": pa.array([*files, b""], pa.large_binary()), "caption": ["a rocket"] * 3}
    columns |= {"sample_id": ["a", "b", "c"], "error": pa.nulls(3, ERROR_TYPE)}
    return Probe(short_side=224)(pa.table(columns))


@pytest.mark.skipif(IS_REAL, reason="there is a real GPU")
def test_the_simulation_finds_tensors_on_the_wrong_device():
    with simulate_gpu():
        layer = torch.nn.Linear(2, 2).to("cuda")
        values = torch.ones(2)
        assert is_on_gpu(layer(values.to("cuda"))[:1] * 2)

        # Mixing devices or types fails, and so does converting a GPU tensor to NumPy.
        with pytest.raises(RuntimeError, match="on the GPU and on the CPU"):
            layer(values)
        with pytest.raises(RuntimeError, match="on the GPU and on the CPU"):
            values[torch.zeros(1, dtype=torch.long, device="cuda")]
        with pytest.raises(RuntimeError, match="dtype"):
            layer.bfloat16()(values.cuda())
        with pytest.raises(TypeError, match="numpy"):
            values.cuda().numpy()


@pytest.mark.skipif(IS_REAL, reason="there is a real GPU")
def test_the_simulation_counts_transfers_to_the_host():
    with simulate_gpu() as transfers:
        values = torch.ones(100, device="cuda").cumsum(0)
        # `Transfers` contains the number of waits and the number of bytes copied to the host.
        assert transfers == Transfers(0, 0)
        values.cpu(), values.to("cpu"), values.tolist()
        # Each of the three copies has 100 float32 values, which are 400 bytes.
        assert transfers == Transfers(3, 1200)
        # Each of these four expressions also waits for the GPU.
        float(values[0]), bool(values.any()), values[values > 1], torch.where(values > 1)
        assert transfers.num_waits == 7


@pytest.mark.parametrize(
    ("operator", "column"),
    [(Aesthetics, "aesthetic"), (Topics, "topic_score"), (ImageEmbedding, "embedding")],
)
def test_bundled_networks_give_the_scores_of_the_cpu(batch, operator, column):
    cpu, gpu = on_both(lambda d: operator(device=d, batch_rows=2)(batch)[column].to_pylist())
    # The third file of the batch is empty.
    assert gpu[2] is None
    np.testing.assert_allclose(gpu[:2], cpu[:2], atol=0.01)


def test_open_clip_gives_the_similarities_of_the_cpu(batch, save_clip, tmp_path):  # noqa: F811
    name = save_clip(tmp_path / "clip")

    # Only the first two rows are compared, because the third file of the batch is empty.
    def similarity(device):
        encoder = ImageFeatures(name, device=device, batch_rows=2)
        return CaptionSimilarity(encoder)(encoder(batch))["caption_similarity"].to_pylist()[:2]

    np.testing.assert_allclose(*on_both(similarity), atol=0.03)


@pytest.mark.parametrize("family", ["Siglip", pytest.param("Siglip2", marks=needs_values), "CLIP"])
def test_encoders_of_transformers_give_the_features_of_the_cpu(batch, family, tmp_path):
    # A tiny model of the family is saved with random weights.
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2}
    towers = dict.fromkeys(("vision_config", "text_config"), sizes | {"num_hidden_layers": 1})
    config = getattr(transformers, f"{family}Config")(**towers)
    getattr(transformers, f"{family}Model")(config).save_pretrained(tmp_path)
    getattr(transformers, f"{family}ImageProcessor")().save_pretrained(tmp_path)

    # Only the first two rows are compared, because the third file of the batch is empty.
    def encode(device):
        encoder = ImageFeatures(str(tmp_path), device=device, batch_rows=4)
        return encoder(batch)[encoder.column].to_pylist()[:2]

    np.testing.assert_allclose(*on_both(encode), atol=0.03)


def test_a_classifier_gives_the_scores_of_the_cpu(batch, tmp_path):
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2}
    config = transformers.ViTConfig(num_hidden_layers=1, **sizes)
    transformers.ViTForImageClassification(config).save_pretrained(tmp_path)
    transformers.ViTImageProcessor().save_pretrained(tmp_path)
    # The column "one" gets the score of the class LABEL_1. Only the first two rows have an image.
    operator = ImageClassifier(str(tmp_path), {"one": "LABEL_1"}, batch_rows=2)
    results = on_both(lambda device: replace(operator, device=device)(batch)["one"].to_pylist()[:2])
    np.testing.assert_allclose(*results, atol=0.02)


def test_raft_gives_the_optical_flow_of_the_cpu(batch):
    image = images_of(batch)[0]
    flow = Flow(short_side=128, updates=2, batch_pairs=2)
    # The second crop is shifted by 4 pixels.
    pair = image[:200, :200], image[:200, 4:204]
    results = on_both(lambda device: replace(flow, device=device).flow([pair])[0])
    np.testing.assert_allclose(*results, atol=0.05)


@pytest.mark.integration
@needs_values
def test_a_local_captioner_counts_the_same_prompt_tokens_as_on_the_cpu(batch, tmp_path):
    save_tiny_qwen(tmp_path)
    # A given caption would replace the answers of this untrained model.
    rows = batch.slice(0, 2).drop_columns("caption")
    rows = rows.append_column("caption", pa.nulls(2, pa.string()))

    def caption(device):
        operator = Caption(engine="transformers", model=str(tmp_path), max_tokens=3, device=device)
        return operator(rows)["num_prompt_tokens"].to_pylist()

    cpu, gpu = on_both(caption)
    assert gpu == cpu != [None, None]


def test_the_tokenizer_reconstructs_nearly_the_same_image_as_on_the_cpu(batch):
    file = encode_jpeg(resize_crop(images_of(batch)[0], 128, 128)[0])
    segments = [{"kind": "image", "image": file, "role": "target"}]
    documents = pa.Table.from_pylist([{"doc_id": "a", "segments": segments}], DOCUMENTS)

    def reconstruct(device):
        token_rows = ExtractCodes(level=128, device=device, batch_rows=2)(documents)
        segment = token_rows["segments"][0].as_py()[0]
        input_codes = np.bitwise_xor([segment["target_codes"]], segment["input_xor"])
        return codes.decode(checkpoint.load("", device), input_codes, SQUARE.at(128)).astype(float)

    cpu, gpu = on_both(reconstruct)
    # The limit is wide, because one different code changes the codes of later scales.
    assert np.abs(cpu - gpu).mean() < 8


@pytest.mark.parametrize("precision", ["fp32", "bf16"])
def test_the_precision_of_the_tokenizer_keeps_its_quality(batch, precision):
    rgb = resize_crop(images_of(batch)[1], 128, 128)[0]
    schedule = SQUARE.at(128)

    def error(device):
        network = checkpoint.load("", device)
        device_precision = precision if device == "cuda" else "fp32"
        # Three copies of the image, with the ids "a", "b" and "c", are encoded in batches of 2.
        arguments = [rgb] * 3, "abc", schedule, Correction(rate=0.0), 2
        target_codes = codes.extract(network, *arguments, precision=device_precision).target_codes
        # The image has the same codes at any position of a full or a padded batch.
        assert (target_codes == target_codes[0]).all()
        return np.square(codes.decode(network, target_codes, schedule) - rgb.astype(float)).mean()

    cpu, gpu = on_both(error)
    assert gpu == pytest.approx(cpu, rel=0.12)  # 12% of the squared error are 0.5 dB of PSNR.


@needs_values
@pytest.mark.parametrize("tokenizer", [Nextscale(), TinyLatent()], ids=["bundled", "latent"])
def test_the_codes_of_an_image_do_not_depend_on_the_other_images_of_its_call(batch, tokenizer):
    schedules = [nearest_row(*ratio).at(64) for ratio in ((1, 1), (2, 3), (3, 2))]
    rows = []
    for number in range(24):  # Each aspect ratio fills one piece of the quantizer, and a second.
        rgb = images_of(batch)[number % 2][number:]
        file = encode_jpeg(resize_crop(rgb, *PAPER.image_size(schedules[number % 3]))[0])
        segments = [{"kind": "image", "image": file, "role": "target"}]
        rows.append({"doc_id": str(number), "segments": segments})
    documents = pa.Table.from_pylist(rows, DOCUMENTS)

    def compare(device):
        operator = ExtractCodes(level=64, tokenizer=tokenizer, device=device, batch_rows=2)
        together = operator(documents)["segments"].to_pylist()
        for order in ([23], [22, 4, 0], list(reversed(range(12)))):
            others = operator(documents.take(order))["segments"].to_pylist()
            assert others == [together[number] for number in order]

    on_both(compare)


def test_the_default_encoder_gives_each_image_its_own_latents_in_any_batch():
    autoencoder = create_autoencoder()
    generator = torch.Generator().manual_seed(0)
    # There are more images than streams, and two shapes share the memory of their graphs.
    wide, tall = (torch.rand(11, 3, *size, generator=generator) for size in ((16, 24), (32, 16)))

    def encode(device):
        encoder = Bf16Encoder(copy.deepcopy(autoencoder).to(device))
        batches = [encoder(pixels.to(device)) for pixels in (wide, tall, wide.flip(0), tall[9:])]
        return [latents.cpu() for latents in batches]

    for wide_latents, tall_latents, flipped, last in on_both(encode):
        assert torch.equal(wide_latents, flipped.flip(0))
        assert torch.equal(tall_latents[9:], last)
        exact = autoencoder.encode(wide).latent_dist.mode()
        assert (wide_latents - exact).norm() < 0.03 * exact.norm()


def test_the_optical_flow_of_a_pair_does_not_depend_on_its_batch(batch):
    image = images_of(batch)[0]
    pairs = [(image[:200, :200], image[:200, shift : 200 + shift]) for shift in (2, 4, 6)]

    def compute(device):
        flow = Flow(short_side=128, updates=1, batch_pairs=2, device=device)
        return flow.flow(pairs)[1], flow.flow(pairs[1:2])[0]

    for together, alone in on_both(compute):
        np.testing.assert_array_equal(together, alone)


@pytest.fixture(params=[("shared", "previous_scale"), ("codebook", "accumulated")])
def model(request):
    torch.manual_seed(0)
    config = ModelConfig(64, 64, 1, 2, 1, head=request.param[0], image_inputs=request.param[1])
    return Decoder(config, Vocabulary(16, 20), 8, text_ids=range(10))


def move(model, device):
    """Return a copy in the type that is used on the device."""
    dtype = choose_dtype("auto" if device == "cuda" else "fp32", device)
    return copy.deepcopy(model).to(device, dtype)


def small_pack(model):
    image = np.arange(SQUARE.at(64).num_codes) % 16
    documents = [
        (Text(np.arange(5)), Image(SQUARE.at(64), image, image)),
        (Text(np.arange(7)),),
    ]
    return sequence_tensors(
        layout(documents, model.vocabulary),
        0.9,
        labels=[("t2i", "a")] * 2,
    )


def test_a_training_step_gives_the_loss_and_the_gradient_of_the_cpu(model):
    pack = small_pack(model)

    def step(device):
        network = move(model, device)
        totals = StepTotals(torch.device(device), [])
        on_device = pack.to(torch.device(device))
        result = network(on_device)
        result.loss.backward()
        totals.add(on_device, result)
        gradient = network.layers[0].mlp.up_proj.weight.grad.float().cpu()
        totals.reduce(Ranks(0, 1, torch.device(device)))
        return totals.losses()["loss"], gradient

    (loss, gradient), (gpu_loss, gpu_gradient) = on_both(step)
    # The tolerances allow for the rounding of the GPU's automatic precision. The CPU uses fp32.
    assert gpu_loss == pytest.approx(loss, rel=0.01)
    assert (gpu_gradient - gradient).norm() < 0.05 * gradient.norm()


def test_padding_of_packs_and_narrow_heads_keeps_the_hidden_states():
    torch.manual_seed(0)
    config = ModelConfig(64, 64, 1, 2, 1, head_dim=6, init_std=0.2)
    network = Decoder(config, Vocabulary(16, 20), 8)
    pack = small_pack(network)

    @torch.no_grad()
    def hidden(device):
        return copy.deepcopy(network).to(device).hidden(pack.to(torch.device(device))).cpu()

    torch.testing.assert_close(*on_both(hidden), atol=1e-3, rtol=0)


@pytest.mark.skipif(not IS_REAL, reason="tests/null_gpu runs this with CUDA")
@pytest.mark.parametrize("head", ["shared", "codebook", "bitwise", "latent"])
def test_forward_backward_and_logging_do_not_wait_for_the_gpu(head):
    network = move(make_model(head), "cuda")
    pack = small_pack(network)
    totals = StepTotals(torch.device("cuda"), [])
    for _ in range(2):  # The first pass compiles.
        with record_waits() as waits:
            on_device = pack.to(torch.device("cuda"))
            result = network(on_device)
            result.loss.backward()
            totals.add(on_device, result)
    assert waits == []

    # A blocking copy shows that `record_waits` does detect waits.
    with record_waits() as waits:
        torch.tensor(1.0, device="cuda")
    assert len(waits) == 1


@pytest.mark.parametrize("head", ["shared", "codebook", "bitwise", "latent"])
def test_a_seed_gives_nearly_the_same_codes_as_on_the_cpu(head):
    """The model stays in float32, because bfloat16 changes the probabilities."""
    network = make_model(head)
    cpu, gpu = on_both(
        lambda device: sample_images(
            copy.deepcopy(network).to(device), PROMPTS, SQUARE.at(64), Sampling()
        )
    )
    # More than 90% of the codes are equal. Rounding on the GPU may change the others.
    assert (gpu == cpu).mean() > 0.9


def test_the_loss_with_a_padded_head_gives_the_gradient_of_the_cpu():
    generator = torch.Generator().manual_seed(0)
    # There are 500 positions and 1001 ids. A GPU pads the head to an aligned number of rows.
    hidden, head = (torch.randn(rows, 64, generator=generator) / 3 for rows in (500, 1001))
    targets = torch.randint(1001, (500,), generator=generator)

    def gradient(device):
        dtype = torch.bfloat16 if device == "cuda" else torch.float32
        weight = head.to(device, dtype, copy=True).requires_grad_()
        ones = torch.ones(500, device=device)
        inputs = hidden.to(device, dtype), weight, targets.to(device), ones
        fused_linear_cross_entropy(*inputs, chunk_rows=128).loss.backward()
        return weight.grad.float().cpu()

    cpu, gpu = on_both(gradient)
    # The tolerance of 2% allows for the rounding of bf16.
    assert (gpu - cpu).norm() < 0.02 * cpu.norm()


@pytest.mark.integration
@needs_values
@pytest.mark.parametrize("zero_stage", [2, 3])
def test_a_run_of_deepspeed_starts_from_a_model_and_resumes(
    run_config,  # noqa: F811
    log_of,  # noqa: F811
    tmp_path,
    zero_stage,
):
    """DeepSpeed cannot use the simulation, so that this runs on the CPU without a real GPU."""
    precision = "auto" if IS_REAL else "bf16"
    first_run = run_config(
        tmp_path, precision=precision, zero_stage=zero_stage, micro_batches=6, steps=3
    )
    export(train(replace(first_run, steps=1)).checkpoint, tmp_path / "model")

    # A run that stops after one step and resumes has the losses of an uninterrupted run.
    uninterrupted_run = replace(
        first_run, initialise_from=str(tmp_path / "model"), output=str(tmp_path / "whole")
    )
    resumed_run = replace(uninterrupted_run, output=str(tmp_path / "parts"))
    last_entry = train(uninterrupted_run).last
    train(replace(resumed_run, steps=1))
    assert train(resumed_run).resumed_from == 1
    losses = [[entry["loss"] for entry in log_of(run)] for run in (uninterrupted_run, resumed_run)]
    assert losses[1] == pytest.approx(losses[0], rel=0.005)

    # The first step reads all six packs, so its loss is the exported model's loss on them.
    model = load_model(tmp_path / "model").float()
    sequence = layout(
        [d for pack in open_packs(first_run.packs) for d in pack.segments], model.vocabulary
    )
    pack = sequence_tensors(sequence, first_run.scale_alpha)
    with torch.no_grad():
        expected = float(model(pack).loss / pack.weights.sum())
    assert losses[0][0] == pytest.approx(expected, rel=0.005)
    report(f"{last_entry.duration_s * 1000:.0f} ms per step")


@pytest.mark.skipif(not IS_REAL, reason="tests/trainer/test_memory.py counts this on `meta`")
def test_the_estimate_of_recompute_auto_covers_the_activations_of_a_layer():
    model = Decoder(replace(MODELS["1.5B"], num_layers=4), VOCABULARY, 40).to(
        "cuda", choose_dtype("auto", "cuda")
    )
    model.compile_layers()
    sequence = full_pack(256, max_tokens=8192)  # This also fits into 15 GB in fp32.
    pack = sequence_tensors(sequence, 0.9).to(torch.device("cuda"))
    allocated = {}
    # The loop recomputes all four layers, and then none.
    for model.num_recomputed in (4, 4, 0):  # The first pass compiles.
        loss = model(pack).loss
        allocated[model.num_recomputed] = torch.cuda.memory_allocated()
        torch.autograd.grad(loss, model.length_gain)
    # The difference is the memory for the activations of the four layers.
    share = (allocated[0] - allocated[4]) / 4 / layer_bytes(model, pack.num_tokens)
    report(f"{share:.0%} of the estimate")
    assert share < 1.05


def test_the_sampler_draws_mostly_the_same_codes_as_on_the_cpu(model):
    prompts = [[Text(np.arange(n))] for n in (3, 5)]
    settings = Sampling(top_k=4, top_p=0.9)

    def sample(device):
        network = move(model, device).eval()
        images = sample_images(network, prompts, SQUARE.at(64), settings)
        # A text ends at the stop id 19, or after 3 tokens.
        texts = sample_texts(
            network, prompts, {19}, replace(settings, max_tokens=3, text_temperature=1)
        )
        return np.array(images), texts

    (images, _), (gpu_images, gpu_texts) = on_both(sample)
    assert gpu_images.shape == images.shape
    # With `top_k=4`, about a quarter of the codes would be equal by chance.
    assert (gpu_images == images).mean() > 0.5
    assert all(gpu_texts)
