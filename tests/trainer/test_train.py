"""The training loop on packs of random documents."""

import json
import shutil
import signal
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode

from nextscale.infra.errors import ConfigError, PackError
from nextscale.infra.networks.codebook import Codebook
from nextscale.infra.sequence.layout import Text
from nextscale.packing import codebook
from nextscale.packing.members import Document
from nextscale.packing.packs import CODEBOOK, open_packs, read_pack
from nextscale.packing.reader import PackStream
from nextscale.trainer.config import TrainConfig
from nextscale.trainer.engine import process_group
from nextscale.trainer.export import export
from nextscale.trainer.model import Decoder
from nextscale.trainer.train import Trainer, train
from tests.packing.written_packs import write_shards
from tests.trainer.conftest import write_latent_codebook

# `write_packs` uses these sizes.
SCALES = 4
NUM_CODES = 40


@pytest.mark.integration
def test_loss_goes_down_in_both_modalities_and_every_scale(config, log_of):
    callbacks = []
    result = train(replace(config, steps=30), lambda entry, steps: callbacks.append((entry, steps)))
    first_entry = callbacks[0][0]
    last_entry = callbacks[-1][0]
    # An untrained model guesses uniformly among 30 text ids, <boi>, <eoi> and 40 codes.
    assert first_entry.loss == pytest.approx(np.log(72), abs=0.1)
    assert last_entry.loss < first_entry.loss - 1
    assert last_entry.text_loss < first_entry.text_loss - 1
    assert last_entry.vision_loss < first_entry.vision_loss - 1
    for before, after in zip(
        first_entry.scale_losses[:SCALES], last_entry.scale_losses[:SCALES], strict=True
    ):
        assert after < before - 1

    # The log has 18 scales, of which the packs use only the first four.
    assert last_entry.scale_losses[SCALES:] == [None] * (18 - SCALES)

    # The result, the log and the callback agree on 30 steps, each with two packs.
    assert last_entry == result.last
    assert (result.steps, result.packs_consumed) == (30, 60)
    assert [entry["step"] for entry in log_of(config)] == list(range(1, 31))
    assert callbacks[-1][1] == 30


def test_a_complete_run_takes_no_more_steps(trained, log_of):
    log_before = log_of(trained)
    result = train(trained)
    # The fixture has already trained all 6 steps, so there is no new log entry.
    assert (result.steps, result.resumed_from, result.last) == (6, 6, None)
    assert log_of(trained) == log_before


def test_every_epoch_drops_its_last_incomplete_step(config, log_of):
    # Each epoch uses 4 of the 6 packs. The 2 dropped packs also count as consumed.
    train(replace(config, micro_batches=4, steps=3, epochs=3))
    assert [entry["packs_consumed"] for entry in log_of(config)] == [4, 10, 16]

    # With the default of two packs per step, one epoch of 6 packs has 3 steps.
    one_epoch = replace(config, steps=100, epochs=1, output=config.output + "-2")
    assert train(one_epoch).steps == 3


def test_the_log_contains_tasks_and_sources(trained, log_of):
    for entry in log_of(trained):
        # All documents have the task "t2i" and the source "made-up".
        assert entry["tasks"]["t2i"] == entry["sources"]["made-up"]
        assert entry["tasks"]["t2i"]["loss"] == pytest.approx(entry["loss"])
        assert entry["data_s"] < entry["duration_s"]


@pytest.mark.parametrize("kind", ["shared", "codebook", "bitwise", "latent"])
def test_the_mfu_counts_the_matrix_products_that_pytorch_runs(
    config, write_packs, tmp_path, monkeypatch, kind
):
    folder = write_packs(tmp_path / kind, bitwise=kind in ("bitwise", "latent"))
    if kind == "codebook":
        codebook.write(folder / CODEBOOK, Codebook(torch.randn(NUM_CODES, 6)), "tokenizer-a")
        config = replace(config, model=replace(config.model, head="codebook"))
    if kind == "latent":
        write_latent_codebook(folder, "tokenizer-a")
    # A step reads 4 of the 6 packs, so each step is an epoch of its own.
    config = replace(config, packs=str(folder), steps=2, micro_batches=4, peak_tflops=1e-3)

    # The counter does not know the in-place product of the loss.
    in_place = {torch.ops.aten.addmm_: lambda _, a, b, **__: 2 * a[0] * a[1] * b[1]}
    counter = FlopCounterMode(display=False, custom_mapping=in_place)
    update_weights = Trainer._update_weights
    linear_flops = []

    def count_linear_layers(*arguments):
        with counter:
            result = update_weights(*arguments)
        flops = counter.get_flop_counts()["Global"]
        products = (torch.ops.aten.mm, torch.ops.aten.addmm, torch.ops.aten.addmm_)
        linear_flops.append(sum(flops[product] for product in products))
        return result

    monkeypatch.setattr(Trainer, "_update_weights", count_linear_layers)
    entries = []
    train(config, lambda entry, _: entries.append(entry))

    packs = open_packs(folder)
    model = config.model
    # MFU leaves out the small products that compute the input vectors from the bits of codes.
    tolerance = 0.003 if packs.metadata.bitwise else 1e-6
    for epoch, entry in enumerate(entries):
        # Attention's kernels also compute masked pairs, which MFU does not count. A pair needs two
        # dot products per head, and the backward pass costs twice as much as the forward pass.
        index = packs.index.take([p.index for p in PackStream(packs, micro_steps=4, epoch=epoch)])
        num_pairs = sum(index["num_pairs"].to_pylist())
        attention_flops = 3 * 4 * model.num_layers * model.num_heads * model.head_dim * num_pairs
        # The peak of 1e-3 TFLOPS is 1e9 FLOPs per second.
        logged_flops = entry.mfu * 1e9 * entry.duration_s
        assert logged_flops == pytest.approx(linear_flops[epoch] + attention_flops, rel=tolerance)


def test_validation_losses_are_those_of_a_step_on_the_same_packs(config, log_of):
    # Each step reads all six packs, and the tiny learning rate keeps the weights constant.
    frozen_run = replace(config, steps=3, micro_batches=6, learning_rate=1e-12, checkpoint_every=2)
    train(replace(frozen_run, validation_packs=config.packs))
    # Validation runs only at checkpoints, which are steps 2 and 3.
    first_entry, *checkpoint_entries = log_of(config)
    assert first_entry["validation"] is None
    for entry in checkpoint_entries:
        for name in ("loss", "text_loss", "scale_losses"):
            assert entry["validation"][name] == pytest.approx(entry[name], abs=1e-5)
        assert entry["validation"]["tasks"]["t2i"] == pytest.approx(entry["tasks"]["t2i"], abs=1e-5)

    # Validation packs with another vocabulary are rejected.
    metadata = Path(config.packs) / "packs.json"
    other_packs = Path(shutil.copytree(config.packs, config.output + "-others"))
    (other_packs / "packs.json").write_text(metadata.read_text().replace("text-a", "text-b"))
    with pytest.raises(ConfigError, match="others has vocabulary_id text-b, the packs text-a"):
        train(replace(frozen_run, validation_packs=str(other_packs)))


def test_a_device_too_small_for_the_longest_pack_is_reported_before_the_first_step(
    config, monkeypatch, log_of
):
    """Simulates a GPU without enough memory for the longest pack."""
    index = open_packs(config.packs).index
    sizes = index["num_tokens"].to_pylist()
    forward = Decoder.forward

    def small(self, pack):
        if pack.num_tokens == max(sizes):
            raise torch.OutOfMemoryError
        return forward(self, pack)

    monkeypatch.setattr(Decoder, "forward", small)
    with pytest.raises(ConfigError, match=f"packs of {max(sizes)} tokens does not fit"):
        train(config)
    assert not (Path(config.output) / "log.jsonl").exists()


def test_running_out_of_memory_in_a_step_suggests_smaller_packs(config, monkeypatch):
    def fail(_):
        raise torch.OutOfMemoryError

    monkeypatch.setattr("nextscale.trainer.train.finish_pass", fail)
    with pytest.raises(ConfigError, match="lower tokens_per_pack"):
        train(config)


def test_an_allocators_plain_error_also_suggests_smaller_packs(config, monkeypatch):
    monkeypatch.setattr("nextscale.trainer.train.finish_pass", lambda _: torch.empty(2**58))
    with pytest.raises(ConfigError, match="lower tokens_per_pack"):
        train(config)


@pytest.fixture(scope="module")
def trained(run_config, tmp_path_factory) -> TrainConfig:
    """A complete run of 6 steps."""
    config = run_config(tmp_path_factory.mktemp("trained"), learning_rate=3e-3)
    train(config)
    return config


@pytest.mark.integration
@pytest.mark.parametrize(
    "settings",
    [{"recompute": True, "zero_stage": 3}, {"reader_workers": 1}],
)
def test_recomputing_and_reader_processes_change_no_loss(trained, tmp_path, settings, log_of):
    other_run = replace(trained, steps=3, output=str(tmp_path / "other"), **settings)
    train(other_run)
    for expected_entry, entry in zip(log_of(trained)[:3], log_of(other_run), strict=True):
        assert expected_entry["loss"] == pytest.approx(entry["loss"], abs=1e-5)


@pytest.mark.integration
# PyTorch's compiler reads this attribute.
@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor")
def test_compiled_layers_give_the_same_losses_from_two_graphs(
    trained, tmp_path, log_of, monkeypatch
):
    """PyTorch traces the layers and their gradients. Compiling C++ would take a minute."""
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend="aot_eager"))
    torch._dynamo.reset()
    # These are the compiler's statistics, which count traced graphs and graph breaks.
    counters = torch._dynamo.utils.counters
    counters.clear()
    compiled_runs = [
        replace(trained, compile=True, output=str(tmp_path / str(recompute)), recompute=recompute)
        for recompute in (False, True)
    ]
    for run in compiled_runs:
        train(run)
        for expected_entry, entry in zip(log_of(trained), log_of(run), strict=True):
            assert expected_entry["loss"] == pytest.approx(entry["loss"], abs=1e-5)
    assert counters["stats"]["unique_graphs"] == 2
    assert not counters["graph_break"]


def standardised(vectors):
    centred = vectors - vectors.mean(dim=0)
    return centred / centred.std()


def test_the_codebook_head_needs_a_codebook(config):
    with pytest.raises(ConfigError, match="head is `codebook`, but"):
        train(replace(config, model=replace(config.model, head="codebook")))


def test_a_run_starts_from_the_standardised_codebook_of_the_tokenizer(config, tmp_path, weights_of):
    path = tmp_path / "codebook.safetensors"
    vectors = standardised(torch.randn(NUM_CODES, 6))
    # The trainer standardises the codebook, which undoes this scaling and shift.
    codebook.write(path, Codebook(3 * vectors + 1), "tokenizer-a")
    result = train(replace(config, steps=1, learning_rate=1e-12, codebook=str(path)))
    torch.testing.assert_close(weights_of(result.checkpoint)["vision.codebook"], vectors)


def test_the_codebook_next_to_the_packs_is_the_default(config, tmp_path, weights_of):
    default_vectors, other_vectors = map(standardised, torch.randn(2, NUM_CODES, 6))
    codebook.write(Path(config.packs) / CODEBOOK, Codebook(default_vectors), "tokenizer-a")
    frozen_run = replace(config, steps=1, learning_rate=1e-12)
    stored = weights_of(train(frozen_run).checkpoint)["vision.codebook"]
    torch.testing.assert_close(stored, default_vectors)

    # The setting `codebook` replaces the default.
    codebook.write(tmp_path / "other.safetensors", Codebook(other_vectors), "tokenizer-a")
    explicit_run = replace(
        frozen_run, codebook=str(tmp_path / "other.safetensors"), output=config.output + "-2"
    )
    torch.testing.assert_close(
        weights_of(train(explicit_run).checkpoint)["vision.codebook"], other_vectors
    )

    # The default must belong to the tokenizer of the packs.
    codebook.write(Path(config.packs) / CODEBOOK, Codebook(default_vectors), "tokenizer-b")
    with pytest.raises(ConfigError, match=r"of tokenizer tokenizer-b, the packs .* tokenizer-a"):
        train(replace(config, output=config.output + "-3"))


def test_a_codebook_of_another_tokenizer_is_rejected(config, tmp_path):
    path = tmp_path / "codebook.safetensors"
    # The packs belong to "tokenizer-a".
    codebook.write(path, Codebook(torch.randn(NUM_CODES, 6)), "tokenizer-b")
    with pytest.raises(ConfigError, match=r"of tokenizer tokenizer-b, the packs .* tokenizer-a"):
        train(replace(config, codebook=str(path)))
    assert not Path(config.output).exists()


def test_a_run_does_not_resume_with_another_model_or_other_packs(config, write_packs, tmp_path):
    train(replace(config, steps=2))

    # The shape of the model and these settings must not change.
    with pytest.raises(ConfigError, match=r"has model\.num_layers 2, this run has 3"):
        train(replace(config, model=replace(config.model, num_layers=3)))
    for name, value in (("trainable", "new"), ("seed", 1), ("precision", "bf16")):
        with pytest.raises(ConfigError, match=f"has {name} .*, this run has {value}"):
            train(replace(config, **{name: value}))

    # The packs, their tokenizer and their vocabulary must not change either.
    other_packs = write_packs(tmp_path / "others", seed=1)
    with pytest.raises(ConfigError, match="was trained on other packs"):
        train(replace(config, packs=str(other_packs)))
    metadata = json.loads((other_packs / "packs.json").read_text())
    for key, name in (("tokenizer_id", "tokenizer"), ("vocabulary_id", "vocabulary")):
        (other_packs / "packs.json").write_text(json.dumps(metadata | {key: "id-b"}))
        with pytest.raises(ConfigError, match=rf"has {name} {metadata[key]}, this run has id-b"):
            train(replace(config, packs=str(other_packs)))


def test_a_restricted_vocabulary_rejects_appended_packs_with_new_text_ids(config):
    config = replace(config, steps=2, restrict_text_vocabulary=True)
    train(config)
    packs = open_packs(config.packs)
    old_packs = [read_pack(packs, number).documents for number in range(packs.num_packs)]
    # The old packs use only the first third of the text ids, and this document uses the last id.
    new_document = Document(
        "new", 0, "text", "a", (Text(np.array([packs.metadata.text_vocab_size - 1])),)
    )
    write_shards(config, {"shard-000000.tar": old_packs, "shard-000001.tar": [[new_document]]})
    with pytest.raises(ConfigError, match="new packs contain text ids"):
        train(replace(config, steps=4))


def test_a_run_continues_with_packs_that_were_appended_and_purged(config):
    """This imitates `nextscale pack`, and `nextscale forget`, which may empty a whole pack."""
    assert train(replace(config, steps=2, epochs=1)).packs_consumed == 4
    packs = open_packs(config.packs)
    documents = [read_pack(packs, number).documents for number in range(packs.num_packs)]
    # Pack 4 is emptied, and a second shard appends two packs.
    shards = {"shard-000000-1.tar": [*documents[:4], (), documents[5]]}
    shards["shard-000001.tar"] = documents[:2]
    write_shards(config, shards)
    result = train(replace(config, steps=9, epochs=1))
    # The epoch now has 6 + 2 packs, which are 4 steps.
    assert (result.resumed_from, result.steps, result.packs_consumed) == (2, 4, 8)


@pytest.mark.integration
def test_packs_that_are_appended_in_a_later_epoch_are_read_at_its_end(config, log_of):
    # Four steps read the 6 packs of the first epoch, and 2 packs of the second.
    assert train(replace(config, steps=4, epochs=2)).packs_consumed == 6 + 2
    packs = open_packs(config.packs)
    documents = [read_pack(packs, number).documents for number in range(packs.num_packs)]
    second_epoch = [pack.index for pack in PackStream(packs, epoch=1)]
    # The four new packs have different lengths, so the numbers of tokens reveal their order.
    appended_packs = [documents[0] * number for number in range(2, 6)]
    write_shards(config, {"shard-000000.tar": documents, "shard-000001.tar": appended_packs})
    result = train(replace(config, steps=99, epochs=2))
    # The first epoch had 6 packs (3 steps), and the second now has 10 packs (5 steps).
    assert (result.resumed_from, result.steps, result.packs_consumed) == (4, 3 + 5, 6 + 10)
    lengths = open_packs(config.packs).index["num_tokens"].to_pylist()
    order = [*range(6), *second_epoch, *range(6, 10)]
    tokens_per_step = np.take(lengths, order).reshape(-1, 2).sum(axis=1).tolist()
    assert [entry["num_tokens"] for entry in log_of(config)] == tokens_per_step


@pytest.mark.integration
def test_the_learning_rates_of_a_run_only_change_on_request(config, log_of):
    def stop(entry, _):
        if entry.step in (1, 3):  # The run stops after the next step.
            signal.raise_signal(signal.SIGTERM)

    # Two epochs are 6 steps. The first run stops after step 2.
    config = replace(config, steps=99, epochs=2, decay="cosine")
    with pytest.raises(KeyboardInterrupt):
        train(config, stop)

    # Settings that would change the learning rates are rejected.
    for change, reason in (
        ({"steps": 5}, "the decay ends at step 5 instead of 6"),
        ({"epochs": 3}, "the decay ends at step 9 instead of 6"),
        ({"micro_batches": 1}, "the decay ends at step 10 instead of 6"),
        ({"learning_rate": 0.5}, "learning_rate is 0.5 instead of 0.01"),
        ({"warmup_steps": 1}, "warmup_steps is 1 instead of 0"),
        ({"decay": "constant", "reschedule_at": 1}, "decay is constant instead of cosine"),
    ):
        with pytest.raises(ConfigError, match=f"because {reason}: .* reschedule_at to 2 to"):
            train(replace(config, **change))

    # Two appended packs would extend the decay, which needs `reschedule_at`.
    packs = open_packs(config.packs)
    documents = [read_pack(packs, number).documents for number in range(packs.num_packs)]
    write_shards(config, {"shard-000000.tar": documents, "shard-000001.tar": documents[:2]})
    with pytest.raises(ConfigError, match="ends at step 8 instead of 6: set steps to 6 to keep"):
        train(config)
    with pytest.raises(KeyboardInterrupt):
        # With `steps=6`, the schedule is unchanged. This run stops after step 4.
        train(replace(config, steps=6), stop)
    train(replace(config, reschedule_at=4))
    # Steps 1 to 4 follow the cosine for 6 steps, and steps 5 to 8 the cosine for 8 steps.
    progress = [1 / 7, 2 / 7, 3 / 7, 4 / 7, *(step / 9 for step in range(5, 9))]
    # The factor 0.005 is half of the learning rate 0.01.
    expected = 0.005 * (1 + np.cos(np.pi * np.array(progress)))
    assert [entry["learning_rate"] for entry in log_of(config)] == pytest.approx(expected)
    # The request only applied to step 4, so another change needs a new request.
    with pytest.raises(ConfigError, match="reschedule_at to 8"):
        train(replace(config, reschedule_at=4, epochs=3))


def test_seeds_give_different_runs_from_the_same_weights(trained, tmp_path, log_of):
    export(train(trained).checkpoint, tmp_path / "model")
    start = replace(trained, steps=2, initialise_from=str(tmp_path / "model"))
    losses = set()
    for seed in range(3):
        run = replace(start, seed=seed, output=str(tmp_path / str(seed)))
        train(run)
        losses.add(tuple(entry["loss"] for entry in log_of(run)))
    assert len(losses) == 3


@pytest.mark.parametrize(
    ("zero_stage", "precision"), [(0, "fp32"), (1, "fp32"), (2, "bf16"), (3, "bf16")]
)
def test_a_gradient_that_is_not_finite_ends_the_run_before_its_checkpoint(
    config, monkeypatch, zero_stage, precision
):
    """The loss stays finite. DeepSpeed skips such a step in some settings, without an error."""
    forward = Decoder.forward
    steps = []

    def overflowing(self, pack):
        result = forward(self, pack)
        # After the first step has ended, all gradients become NaN.
        if steps:
            result.loss.register_hook(lambda gradient: gradient * float("nan"))
        return result

    monkeypatch.setattr(Decoder, "forward", overflowing)
    config = replace(config, zero_stage=zero_stage, precision=precision, optimizer="muon")
    with pytest.raises(FloatingPointError, match=r"step 2 has loss \d.* norm (nan|inf)"):
        train(config, lambda entry, _: steps.append(entry.step))
    assert not (Path(config.output) / "checkpoints").exists()


def test_too_few_packs_are_rejected_before_training(config, tmp_path):
    with pytest.raises(ConfigError, match=r"has 6 packs, but a step .* needs 7"):
        train(replace(config, micro_batches=7))
    with pytest.raises(
        ConfigError, match=r"warmup_steps is 50, but \d+ epochs of 6 packs are only"
    ):
        train(replace(config, steps=100, epochs=2, warmup_steps=50))

    # A missing path and a file do not contain any packs.
    (tmp_path / "file").touch()
    for name in ("nowhere", "file"):
        with pytest.raises(PackError, match=f"{name} does not contain packs"):
            train(replace(config, packs=str(tmp_path / name)))


def test_fast_checks_come_before_all_packs_are_read(config, tmp_path):
    shard = next(Path(config.packs).glob("*.tar"))
    # The shard is filled with zeros, which only reading the packs detects.
    shard.write_bytes(bytes(shard.stat().st_size))
    with pytest.raises(ConfigError, match="nowhere' is neither a folder nor a hub id"):
        train(replace(config, initialise_from=str(tmp_path / "nowhere")))
    with pytest.raises(PackError, match="pack again"):
        train(config)


def test_only_a_new_run_prints_notes_about_its_settings(config):
    lines = []
    train(replace(config, steps=9, epochs=1), print_line=lines.append)
    assert lines == [
        "epochs: 1 of these packs are 3 steps, fewer than the 9 of `steps`",
        "no codebook and no initial model: visual embeddings start at random",
    ]

    # A resumed run prints no notes.
    lines.clear()
    train(replace(config, steps=9, epochs=2), print_line=lines.append)
    assert not lines

    # A new run with 4 packs per step also reports the packs that it never reads.
    larger_steps = replace(config, micro_batches=4, epochs=1, output=config.output + "2")
    train(larger_steps, print_line=lines.append)
    unread_note = "micro_batches: the last 2 of 6 packs do not fill a step of 4, and are never read"
    assert lines[0] == unread_note


def test_the_size_of_a_step_may_change_between_runs(config, log_of):
    lines = []
    train(replace(config, steps=2, epochs=2))
    train(replace(config, steps=99, epochs=2, micro_batches=1), print_line=lines.append)
    assert lines == [
        "micro_batches: from step 3 on, the number of packs per step is 1 instead of 2"
    ]
    # Two steps read two packs each. The other 8 packs of the two epochs take one step each.
    assert [entry["packs_consumed"] for entry in log_of(config)] == [2, 4, *range(5, 13)]


def test_a_resumed_run_uses_its_own_optimizer_settings(config, weights_of):
    """The second run has a larger weight decay from step 3 on."""
    train(replace(config, steps=2, weight_decay=0.0))
    decayed = train(replace(config, steps=3, weight_decay=0.9))
    undecayed = train(replace(config, steps=3, output=config.output + "-0", weight_decay=0.0))
    norms = [
        weights_of(result.checkpoint)["layers.0.mlp.up_proj.weight"].norm()
        for result in (decayed, undecayed)
    ]
    # One step multiplies the weights by 1 - learning_rate x weight_decay = 0.991.
    assert norms[0] < 0.995 * norms[1]


def test_a_model_beyond_the_caches_of_zero_3_gets_a_checkpoint_after_validation(
    config, monkeypatch
):
    """DeepSpeed keeps a billion values gathered, and only prefetches for larger models."""
    # These small limits make DeepSpeed treat the tiny model like a large model.
    limits = {"param_persistence_threshold": 100, "max_reuse_distance": 0}
    limits |= {"prefetch_bucket_size": 1000}
    with process_group():
        import deepspeed

        def initialize(config, initialize=deepspeed.initialize, **others):
            config["zero_optimization"] |= {f"stage3_{name}": n for name, n in limits.items()}
            return initialize(config=config, **others)

        monkeypatch.setattr(deepspeed, "initialize", initialize)
        result = train(replace(config, steps=2, zero_stage=3, validation_packs=config.packs))
    assert result.last.validation
    assert result.checkpoint.exists()
