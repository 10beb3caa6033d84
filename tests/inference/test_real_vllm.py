"""The real vLLM on a CPU: `engine: vllm` must answer as `vllm serve` does.

vLLM needs other versions of some packages, so it runs in the environment .venv/vllm.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import nextscale
from nextscale.infra.networks.hub import find_checkpoint
from nextscale.tests.inference.serving import installed_program, serve, write_recipe

pytestmark = pytest.mark.nightly

MODEL = "lab/captioner"
REVISION = "a" * 40
ENGINE_KWARGS = {
    "dtype": "float32",
    "enforce_eager": True,
    "skip_mm_profiling": True,
    "max_model_len": 256,
    "max_num_batched_tokens": 256,
    "max_num_seqs": 4,
    "kv_cache_memory_bytes": 1 << 27,
    "mm_processor_kwargs": {"size": {"longest_edge": 512}},
}
CAPTION = {
    "model": MODEL,
    "styles": [
        {"name": "complete", "prompt": "Describe the image.", "max_tokens": 40},
        {"name": "truncated", "prompt": "Describe the image.", "max_tokens": 3},
        {"name": "too_long", "prompt": "Describe the image. {caption}", "max_tokens": 40},
    ],
    "per_image": 3,
    "extra_body": {"chat_template_kwargs": {"opening": " I can see"}, "stop": ["."]},
}
ENGINE = CAPTION | {"engine": "vllm", "revision": REVISION, "engine_kwargs": ENGINE_KWARGS}
CURATE = """
import sys
import nextscale
from nextscale.infra.errors import NextscaleError
from nextscale.tools.commands.cli import show_messages
from nextscale.pipelines.engine import session

show_messages()
with session.lazy_session(num_cpus=3):
    for recipe in sys.argv[1:]:
        try:
            nextscale.open(recipe).curate()
        except NextscaleError as error:
            print("refused:", error)
"""


@pytest.fixture
def environment(smolvlm: str, tmp_path: Path) -> dict[str, str]:
    """Variables for vLLM with the CPU plugin, and with a cache that has `MODEL`.

    The model is SmolVLM, whose template starts the answer with the variable `opening`. It has no
    branch `main`, so that any code that ignores the revision fails.
    """
    snapshot = tmp_path / "hub/models--lab--captioner/snapshots" / REVISION
    snapshot.mkdir(parents=True)
    for file in find_checkpoint(smolvlm).download().iterdir():
        if file.name in ("chat_template.json", "tokenizer_config.json"):
            settings = json.loads(file.read_text())
            settings["chat_template"] += "{{ opening }}"
            (snapshot / file.name).write_text(json.dumps(settings))
        else:
            (snapshot / file.name).symlink_to(file)

    plugin = tmp_path / "plugins/cpu_kernels-1.dist-info"
    plugin.mkdir(parents=True)
    (plugin / "METADATA").write_text("Metadata-Version: 2.1\nName: cpu_kernels\nVersion: 1\n")
    (plugin / "entry_points.txt").write_text(
        "[vllm.general_plugins]\nkernels = nextscale.tests.inference.vllm_cpu_kernels:register\n"
    )
    return os.environ | {
        "PYTHONPATH": f"{plugin.parent}:{Path(nextscale.__file__).parents[1]}",
        "HF_HUB_CACHE": str(tmp_path / "hub"),
        "HF_HUB_OFFLINE": "1",
        "RAY_OVERRIDE_RESOURCES": '{"GPU": 1}',
        "TORCHDYNAMO_DISABLE": "1",
        "VLLM_CACHE_ROOT": str(Path(sys.prefix, "vllm/cache")),
        "VLLM_CPU_OMP_THREADS_BIND": "nobind",
        "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
        "VLLM_HOST_IP": "127.0.0.1",
        "VLLM_NO_USAGE_STATS": "1",
        "VLLM_TARGET_DEVICE": "cpu",
    }


def curate_with_engine(environment: dict[str, str], *recipes: str) -> str:
    """Curate recipes in vLLM's environment, and return the output."""
    command = [installed_program("vllm", "python"), "-c", CURATE, *recipes]
    result = subprocess.run(
        command, env=environment, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    print(result.stdout)  # pytest shows it if the test fails.
    assert result.returncode == 0
    return result.stdout


def stored_answers(folder: Path) -> list[dict]:
    """Return all answers in the workspace of a folder, sorted by sample and length."""
    tables = [pq.read_table(file) for file in folder.glob("workspace/answers/*.parquet")]
    columns = ["sample_id", "num_tokens", "num_prompt_tokens", "finish_reason", "text"]
    answers = pa.concat_tables(tables).select(columns).to_pylist()
    return sorted(answers, key=lambda answer: (answer["sample_id"], answer["num_tokens"]))


def write_long_recipe(folder: Path, photos: Path, operator: dict) -> str:
    """Write a recipe whose given captions exceed the model's context."""
    recipe = write_recipe(folder, photos, captions={"operator": operator})
    for name in ("cat", "cup"):
        (folder / f"images/{name}.txt").write_text("Describe the image. " * 90)
    return recipe


def test_the_engine_gives_the_same_answers_as_a_vllm_server(environment, photos, tmp_path):
    recipe = write_long_recipe(tmp_path / "engine", photos, ENGINE)
    output = curate_with_engine(environment, recipe)
    assert "starting vLLM" in output
    # Each of the 2 photos gets 3 prompts, and only the prompt that is too long fails.
    assert "4 answers" in output
    answers = stored_answers(tmp_path / "engine")
    # For each photo, the answer with a limit of 3 tokens is truncated, and the other is complete.
    assert [answer["finish_reason"] for answer in answers] == ["length", "stop"] * 2
    words = " ".join(answer["text"] for answer in answers)
    assert "cat" in words
    assert "cup" in words

    # `vllm serve` gets the same settings, and must give the same answers.
    command = [installed_program("vllm", "vllm"), "serve", MODEL, "--revision", REVISION]
    command += ["--served-model-name", MODEL]
    for name, value in ENGINE_KWARGS.items():
        command.append(f"--{name}")
        if value is not True:
            command.append(value if isinstance(value, str) else json.dumps(value))
    with serve(command, environment) as base_url:
        operator = CAPTION | {"engine": "openai", "base_url": base_url}
        recipe = write_long_recipe(tmp_path / "server", photos, operator)
        nextscale.open(recipe).curate()
    assert answers == stored_answers(tmp_path / "server")


def test_mistakes_are_reported_in_one_line(environment, photos, tmp_path):
    # Each key is a pattern for the error message, and its value has the wrong settings.
    mistakes = {
        "`extra_body.top_pp`.*`top_p`": {"extra_body": {"top_pp": 0.5}},
        r"top_p .*\b7": {"extra_body": {"top_p": 7}, "temperature": 1.0},
        "`engine_kwargs.max_model_length`.*`max_model_len`": {
            "engine_kwargs": {"max_model_length": 256}
        },
        r"max_model_len \(999999": {"engine_kwargs": ENGINE_KWARGS | {"max_model_len": 999_999}},
    }
    recipes = [
        write_recipe(tmp_path / str(number), photos, captions={"operator": ENGINE | settings})
        for number, settings in enumerate(mistakes.values())
    ]
    output = curate_with_engine(environment, *recipes)
    refusals = [line for line in output.splitlines() if line.startswith("refused:")]
    for pattern, refusal in zip(mistakes, refusals, strict=True):
        assert re.search(pattern, refusal)
    assert "Traceback" not in output


def test_an_engine_that_dies_is_restarted_and_serves_a_judge(environment, photos, tmp_path):
    judge = {name: ENGINE[name] for name in ("engine", "model", "revision", "engine_kwargs")}
    judge |= {"use": "judge", "prompt": "kind (cat | cup): What is this?", "logprobs": True}
    judge |= {"max_tokens": 20, "concurrency": 1}
    scores = [{"name": "kind", "operators": [judge]}]
    documents = {"level": 64, "allow_no_text": True}
    recipe = write_recipe(tmp_path, photos, scores=scores, documents=documents)
    # The trial has two images, so the engine crashes at the first photograph.
    crash = {"CRASH_FILE": str(tmp_path / "images_seen"), "CRASH_AT_IMAGE": "3"}
    output = curate_with_engine(environment | crash, recipe)
    assert (tmp_path / "images_seen").stat().st_size > 3
    assert "waiting for" in output
    assert "Traceback" not in output
    rows = nextscale.open(recipe).df().sort_values("location")
    assert list(rows["kind"]) == ["cat", "cup"]
