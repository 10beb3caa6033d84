"""``make demo-paper``: all stages of the paper with its built-in recipes, at the size of a laptop.

The demo copies the recipes with the changes of paper_sizes.yaml, and runs the commands that it
prints. It shows that the stages fit together. Its model is far too small to draw anything.

python -m nextscale.examples.demo.paper [FOLDER]
"""

import json
import os
import shlex
import sys
from collections.abc import Iterator, Mapping
from contextlib import chdir, contextmanager
from pathlib import Path
from threading import Thread
from typing import Any

import yaml

from nextscale.examples.demo.paper_sources import write_paper_sources
from nextscale.infra import config
from nextscale.infra.errors import NextscaleError
from nextscale.infra.networks.hub import find_checkpoint, quiet_transformers
from nextscale.infra.store.storage import Storage
from nextscale.infra.training.checkpoint import list_checkpoints
from nextscale.infra.training.log import read_log
from nextscale.lab.reinforce.reward_operators import RewardOperators
from nextscale.lab.reinforce.reward_server import create_server
from nextscale.lab.tokenizer_training.oversampling import OCR_GROUP
from nextscale.operators.models.model_files import EFFICIENTNET
from nextscale.pipelines.engine.session import lazy_session
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.tools.commands import cli

STAGES = ("alignment", "pretrain_256", "pretrain_512", "pretrain_1024", "ct", "sft")
SIZES = Path(__file__).with_name("paper_sizes.yaml")
LANGUAGE_MODEL = "HuggingFaceTB/SmolLM2-135M"
NUM_LAYERS = 2
EVERY = 4  # the dataset of photographs has one of this number of crops
MAX_EPOCHS = 50  # The datasets are small, so every component must be repeated.
PROMPT = "An orange flower."
INSTRUCTION = "Make the image darker."

Changes = Mapping[str, Mapping[str, Any]]
"""The overrides of each recipe, by its name."""


def main(folder: str = "workspace/paper") -> int:
    cli.show_messages()
    Path(folder).mkdir(parents=True, exist_ok=True)
    try:
        with chdir(folder):  # the recipes name paths below the current folder
            write_paper_sources(Path("workspace"), EVERY)
            write_recipes(config.read(SIZES))
            write_first_layers(LANGUAGE_MODEL, NUM_LAYERS, Path("model/language"))
            prepare_data()
            train_models()
            print("", *stage_lines(), sep="\n")
    except NextscaleError as error:
        print(f"demo-paper: {error}", file=sys.stderr)
        return 2
    print(f"\nThe recipes, models and samples are in {folder}")
    return 0


def write_recipes(changes: Changes) -> None:
    """Copy these built-in recipes with their changes to this folder, at a quarter of the level."""
    for name, overrides in changes.items():
        tree = config.read(recipe_path(name), overrides)
        if name == "photos":  # The training of the tokenizer reads this group.
            tree["scores"] += yaml.safe_load(OCR_GROUP)
        if tree.get("kind") == "tokenizer_training":
            tree["teacher"] = str(EFFICIENTNET)
        for component in tree.get("components", ()):
            tree["tokenizer"]["weights"] = os.path.abspath(tree["tokenizer"]["weights"])
            component["max_epochs"] = MAX_EPOCHS
            if "level" in component:
                component["level"] //= 4
        Path(f"{name}.yaml").write_text(yaml.safe_dump(tree, sort_keys=False))


def write_first_layers(model: str, num_layers: int, folder: Path) -> None:
    """Write a language model of the hub without its later layers, unless it exists."""
    from transformers import AutoModelForCausalLM

    if not (folder / "model.safetensors").exists():
        source = find_checkpoint(model).download()
        with quiet_transformers():
            network = AutoModelForCausalLM.from_pretrained(source, num_hidden_layers=num_layers)
            network.save_pretrained(folder)


def prepare_data() -> None:
    """Curate all datasets, train the tokenizer, and write the packs of all stages."""
    with lazy_session():
        run_command("curate", "photos.yaml")
        run_command("train", "train_tokenizer_full.yaml")
        found = "workspace/found-subjects"
        if not Path(found).exists():
            options = "--by", "metadata->>'original'", "--inputs", "1", "--outputs", "1"
            run_command("edits", "find-subjects", "photos.yaml", *options, "--output", found)
        for stage in STAGES:
            # The frames of clips differ between levels, so the VLM is asked about them again.
            run_command("pack", f"mixture_{stage}.yaml", "--yes")
        # Reinforcement learning takes its prompts from all documents, and mixtures only build some.
        run_command("curate", "photos.yaml")


def train_models() -> None:
    """Train each stage from the export of the previous one, reinforce the last, and sample it."""
    for stage in STAGES:
        path = f"train_{stage}.yaml"
        run_command("train", path)
        if not Path(f"model/{stage}/config.json").exists():
            checkpoints = Path(config.read(path)["output"]) / "checkpoints"
            run_command("model", "export", str(list_checkpoints(checkpoints)[-1]), f"model/{stage}")
    recipe = config.read("reinforce.yaml")
    with serve_rewards() as url:
        rewards = [source | {"base_url": url} for source in recipe["rewards"]]
        run_command("train", "reinforce.yaml", f"rewards={json.dumps(rewards)}")
    model = f"{recipe['output']}/model-{recipe['steps']:08d}"
    options = "--tokenizer", json.dumps(recipe["tokenizer"]), "--vocabulary", recipe["vocabulary"]
    run_command("model", "sample", model, PROMPT, *options)
    run_command(
        "model", "sample", model, INSTRUCTION, "--image", "workspace/photos/flower.jpg", *options
    )


@contextmanager
def serve_rewards() -> Iterator[str]:
    """Run the built-in reward server on a free port in a thread, and yield its address."""
    operators = config.load(RewardOperators, recipe_path("rewards"))
    with create_server(operators, "127.0.0.1", 0) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.port}"
        finally:
            server.shutdown()


def run_command(*arguments: str) -> None:
    """Print and run a command of nextscale. Raises NextscaleError if it fails."""
    print(f"\n$ nextscale {shlex.join(arguments)}", flush=True)
    status = cli.main(list(arguments))
    if status != 0:
        raise NextscaleError(f"`nextscale {arguments[0]}` has ended with the status {status}")


def stage_lines() -> Iterator[str]:
    """Yield a table of the stages: shares as asked for and as packed, and the losses."""
    yield (
        f"{'stage':<14}{'level':>5}{'tokens':>9}{'steps':>6}{'first loss':>11}{'held out':>9}  "
        f"{'component':<18}{'asked':>8}{'packed':>8}"
    )
    for stage in STAGES:
        mixture, training = (config.read(f"{k}_{stage}.yaml") for k in ("mixture", "train"))
        packs = load_existing(Storage(mixture["workspace"]), f"packs/{mixture['name']}").metadata
        log = read_log(f"{training['output']}/log.jsonl")
        start = (
            f"{stage:<14}{packs['level']:>5}{sum(c['num_tokens'] for c in packs['components']):>9,}"
            f"{len(log):>6}{log[0]['loss']:>11.2f}{log[-1]['validation']['loss']:>9.2f}"
        )
        for component in packs["components"]:
            shares = f"{component['quota']:>8.1%}{component['share']:>8.1%}"
            yield f"{start}  {component['name']:<18}{shares}"
            start = " " * len(start)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
