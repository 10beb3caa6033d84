"""GRPO with prefix tuning: what a run trains, lost rewards, and how it resumes."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.nn import functional as F

from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.layout import Image, Text, layout
from nextscale.lab.reinforce.config import ReinforceConfig
from nextscale.lab.reinforce.loop import Condition, reinforce
from nextscale.lab.sampling.sampler import Sampling, sample_images
from nextscale.packing.tensors import sequence_tensors
from nextscale.trainer.export import export, load_for_sampling, load_model, read_model_metadata
from nextscale.trainer.train import train
from tests.lab.sampling.tiny_decoders import whole_logits
from tests.processes import run_code
from tests.schedules import first_scales

PROMPT = [Text(np.array([1, 2, 3]), loss=False)]
PROMPTS = [Condition(PROMPT), Condition([])]
SCHEDULE = first_scales(7, 5)


@pytest.fixture(scope="module")
def model(tmp_path_factory, run_config):
    folder = tmp_path_factory.mktemp("reinforce")
    result = train(run_config(folder, steps=1, zero_stage=0))
    export(result.checkpoint, folder / "model", torch.float32)
    return folder / "model"


@pytest.fixture
def config(model, tmp_path):
    return ReinforceConfig(
        model=str(model), output=str(tmp_path / "run"), steps=4, micro_batches=2,
        group_size=4, trained_scales=3, updates=2, learning_rate=1e-2, zero_stage=0,
        checkpoint_every=2, num_threads=1,
    )  # fmt: skip


def few(groups):
    """Reward each image with its share of codes below 10."""
    return [{"few": (group.codes < 10).mean(axis=1)} for group in groups]


def run(config, rewards=few):
    """Return the checkpoint and the log, without times."""
    reinforce(config, PROMPTS, SCHEDULE, {"few": 2.0}, rewards)
    lines = (Path(config.output) / "log.jsonl").read_text().splitlines()
    log = [{k: v for k, v in json.loads(x).items() if not k.endswith("_s")} for x in lines]
    return sorted((Path(config.output) / "checkpoints").iterdir())[-1], log


@pytest.mark.nightly
def test_a_resumed_run_has_the_same_weights_and_exports_them(config, tmp_path, weights_of):
    uninterrupted, log = run(replace(config, output=str(tmp_path / "whole")))
    # Stop after 2 of the 4 steps, and resume.
    run(replace(config, steps=2))
    resumed, resumed_log = run(config)
    assert resumed_log == log
    expected = weights_of(uninterrupted)
    for name, values in weights_of(resumed).items():
        assert torch.equal(values, expected[name]), name
    assert [entry["step"] for entry in log] == [1, 2, 3, 4]
    # `run` gives the reward `few` the weight 2.
    assert log[0]["reward"] == 2 * log[0]["rewards"]["few"]
    # The policy moves away from the reference model.
    assert log[0]["divergence"] < log[-1]["divergence"]

    # The exported model has the weights of the last step, in bfloat16.
    exported = Path(config.output) / "model-00000004"
    assert read_model_metadata(exported).step == 4
    exported_head = load_model(exported).lm_head.weight
    assert torch.equal(exported_head, expected["lm_head.weight"].bfloat16())

    # A run with other settings cannot resume from this folder.
    with pytest.raises(ConfigError, match=r"group_size 4,.* 5:"):
        run(replace(config, group_size=5))


@pytest.mark.nightly
def test_different_seeds_sample_different_images(config, tmp_path):
    images = []

    def keep(groups):
        images.extend(codes.tobytes() for group in groups for codes in group.codes)
        return few(groups)

    # The seed 2**32 would equal 0 if it were truncated to 32 bits.
    for seed in (0, 1, 2**32):
        run(replace(config, steps=1, seed=seed, output=str(tmp_path / str(seed))), keep)
    # Each of the 3 seeds samples 2 groups of 4 images.
    assert len(set(images)) == len(images) == 3 * 2 * 4


@pytest.mark.nightly
def test_a_run_does_not_resume_with_other_rates_or_another_reference(config, model, tmp_path):
    reference = shutil.copytree(model, tmp_path / "reference")
    config = replace(config, steps=1, decay="cosine", model=str(reference))
    run(config)
    # More steps would change the cosine decay, which requires `reschedule_at`.
    with pytest.raises(ConfigError, match=r"step 2 .* 1:.*reschedule_at"):
        run(replace(config, steps=2))
    checkpoint, log = run(replace(config, steps=2, reschedule_at=1))
    # The peak rate of 0.01 decays to a half in step 1 of 1, and to a quarter in step 2 of 2.
    assert [entry["learning_rate"] for entry in log] == pytest.approx([0.005, 0.0025])

    # Replace the weights of the reference model.
    export(checkpoint, tmp_path / "other")
    (tmp_path / "other/model.safetensors").replace(reference / "model.safetensors")
    with pytest.raises(ConfigError, match="reference checksum"):
        run(replace(config, steps=2))


def test_a_model_card_lists_all_trainings_of_the_weights(config, run_config, tmp_path):
    # The model is pretrained, tuned with rewards, and then trained on packs with a provenance.
    tuned = reinforce(replace(config, steps=1), PROMPTS, SCHEDULE, {"few": 2.0}, few)
    stage = run_config(tmp_path / "last", steps=1, zero_stage=0, initialise_from=str(tuned))
    provenance = {
        "name": "cats",
        "version": "v-1",
        "recipe": "a.yaml",
        "nextscale": "1",
        "num_packs": 6,
    }
    for table in ("components", "sources", "rules", "tokenizers", "operators", "tables"):
        provenance[table] = []
    provenance["licences"] = [{"source": "zoo", "licence": "CC0", "samples": 7}]
    Path(stage.packs, "provenance.json").write_text(json.dumps(provenance))
    train(stage)

    # The resumed run has seen the removed samples, and no longer needs its initial model.
    Path(stage.packs, "provenance.json").write_text(json.dumps(provenance | {"licences": []}))
    shutil.rmtree(tuned)
    checkpoint = train(replace(stage, steps=2)).checkpoint

    # Exporting appends the card to an existing README.
    (tmp_path / "model").mkdir()
    (tmp_path / "model/README.md").write_text("Ours.\n")
    export(checkpoint, tmp_path / "model")

    card = (checkpoint / "README.md").read_text()
    assert (tmp_path / "model/README.md").read_text() == f"Ours.\n{card}"
    # The card has one section for each training.
    _, pretraining, reinforcement, last_training = card.split("\n## ")
    assert "| initial weights | random |" in pretraining
    assert "was not recorded" in pretraining
    assert "| reward | 2 x few |" in reinforcement
    assert "| steps | 2 |" in last_training
    assert "| zoo | CC0 | 7 |" in last_training
    assert str(tmp_path) not in card


def test_a_failure_while_logging_samples_does_not_end_a_run(config):
    def fail(_):
        raise torch.OutOfMemoryError

    # `fail` is passed as `to_samples`, which decodes the images for the log.
    exported = reinforce(replace(config, steps=1), PROMPTS, SCHEDULE, {"few": 1.0}, few, None, fail)
    assert read_model_metadata(exported).step == 1


def test_only_the_first_scales_are_trained(config, model, weights_of):
    """The embedding of a scale only has a gradient from the codes of this and later scales."""
    initial_embedding = load_model(model).state_dict()["vision.scale_embedding.weight"]
    checkpoint, _ = run(replace(config, steps=1))
    is_row_changed = (
        weights_of(checkpoint)["vision.scale_embedding.weight"] != initial_embedding
    ).any(dim=1)
    # Three scales are trained, but the input of the first is <boi>, which has no such embedding.
    assert is_row_changed.nonzero().flatten().tolist() == [1, 2]


@pytest.mark.nightly
def test_later_scales_keep_their_distributions(config, model, tmp_path, cached_logits):
    """Every logit of a later scale equals a forward pass of the initial model."""
    initial_model = load_model(model)
    trained_end = SCHEDULE.code_ends[2]  # Only the first three scales are trained.

    # Train the model, and then train the result in a second run.
    run(replace(config, steps=8, micro_batches=1))
    second_config = replace(config, steps=2, model=f"{config.output}/model-00000008")
    run(replace(second_config, output=str(tmp_path / "again")))
    with pytest.raises(ConfigError, match=r"trained_scales .*2,.* 3:"):
        run(replace(second_config, output=str(tmp_path / "other"), trained_scales=2))

    # Both exported models differ from the initial model only in the trained scales.
    for folder in (second_config.model, tmp_path / "again/model-00000002"):
        trained, later = load_for_sampling(folder, torch.device("cpu"))
        cached_logits.clear()
        codes = sample_images(trained, [PROMPT], SCHEDULE, Sampling(guidance=2.0), later=later)[0]
        sampled_logits = torch.cat(cached_logits)
        conditional, unconditional = (
            whole_logits(initial_model, prompt, SCHEDULE, codes) for prompt in (PROMPT, [])
        )
        # The reference applies classifier-free guidance of strength 2.
        difference = (sampled_logits - (unconditional + 2 * (conditional - unconditional))).abs()
        assert difference[trained_end:].max() < 1e-4
        assert difference[:trained_end].max() > 0.1


@pytest.mark.nightly
def test_edits_are_sampled_and_trained_with_their_input_images(config, model, cached_logits):
    """The reference is REINFORCE with a whole forward pass over each document, and autograd."""
    rng = np.random.default_rng(0)
    edit_schedule = first_scales(20, 5)
    groups = []
    inputs = [
        Image(schedule, *[rng.integers(0, 40, schedule.num_codes)] * 2, "condition", loss=False)
        for schedule in (edit_schedule, SCHEDULE)
    ]
    prompts = [Condition([*inputs, *PROMPT], edit_schedule), Condition(PROMPT)]

    def rewards(sampled):
        groups.extend(sampled)
        return [{"edit": np.array([0.0, 1, 5, 2])}, {"image": np.array([3.0, 0, 1, 1])}]

    config = replace(config, steps=1, updates=1, scale_alpha=0.0, guidance=1.0)
    reinforce(config, prompts, SCHEDULE, {"edit": 1.0, "image": 2.0}, rewards)
    entry = json.loads((Path(config.output) / "log.jsonl").read_text())
    # The log contains the mean of each reward.
    assert (entry["lost_groups"], entry["rewards"]) == (0, {"edit": 2.0, "image": 1.25})

    # The first image was sampled from logits that depend on the input images.
    initial_model = load_model(model)
    loss = 0.0
    # Each scale adds the logits of the group's 4 images, so every fourth is of the first image.
    sampled_logits = torch.cat(cached_logits[: 4 * edit_schedule.num_scales : 4])
    expected = whole_logits(initial_model, prompts[0].segments, edit_schedule, groups[0].codes[0])
    torch.testing.assert_close(sampled_logits, expected, atol=1e-4, rtol=1e-4)
    assert (
        expected - whole_logits(initial_model, PROMPT, edit_schedule, groups[0].codes[0])
    ).abs().max() > 1e-3

    # The logged gradient norm matches the reference.
    cases = zip(prompts, (edit_schedule, SCHEDULE), groups, rewards([]), strict=True)
    for prompt, schedule, group, reward in cases:
        [values] = reward.values()
        end = schedule.code_ends[2]
        for codes, advantage in zip(
            group.codes, (values - values.mean()) / values.std(), strict=True
        ):
            sequence = layout(
                [[*prompt.segments, Image(schedule, codes, codes)]], initial_model.vocabulary
            )
            logits = initial_model.logits(sequence_tensors(sequence, 0.0))
            logits = logits[sequence.images[-1].start :][
                :end, initial_model.vocabulary.first_code :
            ]
            # The loss is the mean over 2 groups of 4 images.
            loss += advantage * F.cross_entropy(logits, torch.from_numpy(codes[:end])) / 8
    loss.backward()
    norm = torch.nn.utils.get_total_norm(
        [p.grad for p in initial_model.parameters() if p.grad is not None]
    )
    assert entry["gradient_norm"] == pytest.approx(norm.item(), rel=1e-3)


@pytest.mark.nightly
def test_groups_without_all_rewards_are_not_trained(config, tmp_path, weights_of):
    def incomplete(groups):
        rewards = few(groups)
        # One image of the second group gets no reward.
        rewards[1]["few"][2] = np.nan
        return rewards

    one_step = replace(config, steps=1)
    with_lost_group, [entry] = run(replace(one_step, output=str(tmp_path / "lost")), incomplete)
    assert entry["lost_groups"] == 1
    # The run must equal a run that samples only the first group.
    first_group_only, _ = run(replace(one_step, micro_batches=1, output=str(tmp_path / "alone")))
    expected = weights_of(first_group_only)
    for name, values in weights_of(with_lost_group).items():
        torch.testing.assert_close(values, expected[name], atol=1e-6, rtol=1e-5)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("reward", "steps", "message"),
    [
        (np.nan, 1, "rewards: .* 1 steps"),
        (np.nan, 1000, "rewards: .* 3 steps"),
        (0.5, 2, "rewards: .*group_size"),
    ],
)
def test_an_unchanged_model_is_not_exported(config, monkeypatch, reward, steps, message):
    """A reward of NaN loses every group, and a constant reward gives no image an advantage."""
    monkeypatch.setattr("nextscale.lab.reinforce.loop.MAX_LOST_STEPS", 3)
    with pytest.raises(ConfigError, match=message):
        run(
            replace(config, steps=steps), lambda groups: [{"few": np.full(4, reward)}] * len(groups)
        )
    assert not list(Path(config.output).glob("model-*"))
    # With working rewards, the same folder gets a model.
    run(replace(config, steps=3))
    assert list(Path(config.output).glob("model-*"))


RANK = """
import sys
import numpy as np
from nextscale.infra.config import load
from nextscale.infra.sequence.layout import Text
from nextscale.lab.reinforce.config import ReinforceConfig
from nextscale.lab.reinforce.loop import Condition, reinforce
from tests.schedules import first_scales

def few(groups):
    return [{"few": (group.codes < 10).mean(axis=1)} for group in groups]

prompts = [Condition([Text(np.array([1, 2, 3]), loss=False)]), Condition([])]
reinforce(load(ReinforceConfig, sys.argv[1]), prompts, first_scales(7, 5), {"few": 2.0}, few)
"""


@pytest.mark.nightly
def test_two_ranks_with_zero_3_train_the_same_weights(config, tmp_path, write_recipe, weights_of):
    one_rank_checkpoint, [entry] = run(replace(config, steps=1))
    # Two ranks with one micro-batch each replace one rank with two micro-batches.
    two_ranks = replace(
        config, steps=1, micro_batches=1, zero_stage=3, output=str(tmp_path / "two")
    )
    run_code(RANK, write_recipe(two_ranks, tmp_path / "two.yaml"), num_ranks=2)
    [two_rank_checkpoint] = (tmp_path / "two/checkpoints").iterdir()
    expected = weights_of(one_rank_checkpoint)
    for name, values in weights_of(two_rank_checkpoint).items():
        torch.testing.assert_close(values, expected[name], atol=1e-4, rtol=1e-3)
    two_rank_entry = json.loads((tmp_path / "two/log.jsonl").read_text())
    assert two_rank_entry["reward"] == pytest.approx(entry["reward"])


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"group_size": 1}, "group_size is 1: use at least 2"),
        ({"trained_scales": 0}, "trained_scales is 0: use at least 1"),
        ({"updates": 0}, "updates is 0"),
        ({"clip": 1.0}, "clip is 1.0"),
        ({"kl_weight": -1.0}, "kl_weight is -1.0"),
    ],
)
def test_impossible_settings_are_rejected(config, wrong, message):
    with pytest.raises(ValueError, match=message):
        replace(config, **wrong)


def test_more_trained_scales_than_the_images_have_are_rejected(config):
    with pytest.raises(ConfigError, match="trained_scales is 6: the images have 1 to 5 scales"):
        reinforce(replace(config, trained_scales=6), PROMPTS, SCHEDULE, {}, lambda _: [])
