"""The chain of `make demo-paper` with less data, a narrow language model and a test server as VLM.

The built-in recipes keep their engines and their thresholds.
"""

import json
from pathlib import Path

import pytest
import torch
from PIL import Image
from safetensors.torch import load_file
from transformers import AutoConfig, AutoModelForCausalLM

import nextscale
from nextscale.examples.demo import paper
from nextscale.examples.demo.paper_sources import write_paper_sources
from nextscale.infra import config
from nextscale.pipelines.recipes.built_in import recipe_path
from tests.chat_server import chat_server, completion
from tests.conftest import published

pytestmark = pytest.mark.nightly

CAPTION = "A small object lies on a plain surface in daylight."
VERDICT = {
    "reasons": "Good.",
    **dict.fromkeys(("edit_followed", "edit_preserved", "edit_natural"), 5),
    "same_subject": 1,
    "subject_instruction": "Show the same object from another side.",
}


def respond(request):
    return 200, completion(json.dumps(VERDICT) if "response_format" in request else CAPTION)


def smaller_changes(url):
    """Return the changes of the demo without those of its small VLM, and with smaller sizes."""
    changes = {
        name: dict(recipe_changes) for name, recipe_changes in config.read(paper.SIZES).items()
    }
    for name, key in (
        ("photos", "captions"),
        ("understanding", "captions"),
        ("clips", "transitions"),
    ):
        del changes[name][f"{key}.operator"]
        changes[name][f"{key}.operator.base_url"] = url
    for name in ("edits", "subjects"):
        [judge] = config.read(recipe_path(name))["scores"][-1]["operators"]
        changes[name]["scores.judge.operators"] = [judge | {"base_url": url}]
    for recipe_changes in changes.values():
        for key in [
            key for key in recipe_changes if key.endswith((".where", "_edit.keep", "_subject.keep"))
        ]:
            del recipe_changes[key]
    learning = changes["train_tokenizer_full"]["learning"]
    learning |= dict.fromkeys(("branch_steps", "joint_steps", "decoder_steps", "warmup_steps"), 1)
    learning |= {"fit_batches": [1, 0, 0], "lloyd_rounds": 1, "num_threads": 1}
    narrow = {"encoder_channels": [8, 8, 8], "decoder_channels": [8, 8, 8], "num_codes": 64}
    changes["train_tokenizer_full"] |= {"tokenizer": narrow, "max_evaluation_images": 1}
    for stage in paper.STAGES:
        mixture = changes[f"mixture_{stage}"]
        mixture["num_tokens"] = 3 * mixture["packing.tokens_per_pack"]
        changes[f"train_{stage}"] |= {"warmup_steps": 0, "steps": 2}
    changes["texts"]["hold_out"] = 0.005
    changes["reinforce"] |= {"steps": 1, "group_size": 2}
    return changes


@pytest.mark.usefixtures("in_stages", "siglip2")
def test_the_built_in_recipes_run_from_raw_data_to_generated_samples(tmp_path, monkeypatch):
    # Run the whole demo with a tiny, randomly initialized language model.
    shape = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "head_dim": 16}
    heads = {"num_attention_heads": 1, "num_key_value_heads": 1}
    narrow_config = AutoConfig.from_pretrained(published(paper.LANGUAGE_MODEL), **shape, **heads)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    AutoModelForCausalLM.from_config(narrow_config).save_pretrained("model/language")
    write_paper_sources(Path("workspace"), 8)
    with chat_server(respond) as url:
        paper.write_recipes(smaller_changes(url))
        paper.prepare_data()
    paper.train_models()

    # The packs of each training stage contain the tasks of this stage.
    with nextscale.connect("workspace/nextflow") as con:
        rows = con.sql("""
            SELECT pack_set, list(DISTINCT doc_id), list(DISTINCT task)
            FROM pack_plan JOIN (SELECT DISTINCT doc_id, task FROM tokens) USING (doc_id)
            WHERE pack IS NOT NULL GROUP BY ALL
        """).fetchall()
    tasks = {name: set(tasks) for name, _, tasks in rows}
    assert tasks["alignment"] == {"t2i", "i2t"}
    assert tasks["pretrain-256"] == {"text", "t2i", "i2t", "conversation", "interleaved"}
    assert tasks["pretrain-512"] >= {"text", "t2i", "edit", "subject", "interleaved"}
    # No stage trains on a document with which any stage is validated.
    held_out = {id_ for name, ids, _ in rows if name.endswith("-validation") for id_ in ids}
    assert held_out
    assert held_out.isdisjoint(i for name, ids, _ in rows if "validation" not in name for i in ids)

    def layer(model, name="layers.0.mlp.up_proj.weight"):
        weights = load_file(f"model/{model}/model.safetensors")
        return weights.get(name, weights.get(f"model.{name}")).bfloat16().flatten().float()

    # Alignment keeps the language model's layer unchanged, and later stages change it slightly.
    assert torch.equal(layer("alignment"), layer("language"))
    assert not torch.equal(layer("pretrain_256"), layer("language"))
    assert torch.cosine_similarity(layer("sft"), layer("language"), 0) > 0.99

    # The summary lists all stages, and the last model has generated two samples.
    stages = [line.split()[0] for line in paper.stage_lines() if not line.startswith(" ")]
    assert stages == ["stage", *paper.STAGES]
    samples = [Image.open(path) for path in sorted(Path("samples").iterdir())]
    assert [sample.text["chat"] for sample in samples] == ["True", "True"]
    for sample in samples:
        sample.close()
