"""``make demo``: the paper's pipeline on photographs and clips, and what each stage did.

python -m nextscale.examples.demo [key=value ...]
"""

import sys
from collections.abc import Sequence
from pathlib import Path

from nextscale.examples.demo.clips import write_demo_clips
from nextscale.examples.demo.images import DemoFile, write_demo_source, write_folder
from nextscale.examples.demo.stages import Stage, describe_stages
from nextscale.examples.demo.update import finish_training, run_and_report
from nextscale.infra.errors import NextscaleError
from nextscale.infra.networks.hub import HubOfflineError
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.tools.commands.cli import show_messages

OFFLINE = ("encoder=null", "scores.models.operators=[aesthetics, topics]")
FOR_LATENT = ("astronaut.png", "coffee.png", "rocket.jpg")
QUERIES = (
    "SELECT topic, status, count(*) FROM results GROUP BY ALL ORDER BY ALL",
    "SELECT key, aesthetic, clarity FROM scores ORDER BY aesthetic DESC NULLS LAST LIMIT 5",
    "SELECT reason, failed_message FROM results WHERE status = 'failed'",
)
NEXT_STEPS = """next
  docs/tutorial.md                          from a folder to a trained model, step by step
  .venv/bin/nextscale init images FOLDER    write a recipe for your own images"""


def main(overrides: Sequence[str]) -> int:
    show_messages()
    try:
        recipe = choose_models(overrides)
        write_demo_source(recipe.sources[0].storage.root)
        run_and_report(recipe, until="pack")
        finish_training(recipe)
        clips = run_clips(recipe)
        stages = list(describe_stages(recipe, clips, run_latent(recipe)))
    except NextscaleError as error:
        print(f"demo: {error}", file=sys.stderr)
        return 2
    print_results(stages)
    print(f"\n{NEXT_STEPS}")
    return 0


def choose_models(overrides: Sequence[str]) -> Recipe:
    """Return the demo's recipe, with the bundled models if its encoder cannot be downloaded."""
    recipe = load_recipe("demo", overrides)
    try:
        if recipe.encoder is not None and recipe.encoder.checkpoint is not None:
            recipe.encoder.checkpoint.download()
    except HubOfflineError:
        print("Hugging Face is not reachable: the demo uses the small bundled models instead")
        return load_recipe("demo", [*overrides, *OFFLINE])
    return recipe


def run_clips(images: Recipe) -> Recipe:
    """Pack the demo's clips in a workspace of their own, and return their recipe."""
    path = f"{images.sources[0].storage.root}-clips"
    write_demo_clips(path)
    overrides = [f"workspace={images.workspace}-clips", f"sources.clips.path={path}"]
    recipe = load_recipe("demo_clips", overrides)
    run_and_report(recipe, until="pack")
    return recipe


def run_latent(images: Recipe) -> Recipe | None:
    """Caption and pack some photographs with published models, and return their recipe."""
    source = images.sources[0].storage
    path = f"{source.root}-latent"
    files = []
    for name in FOR_LATENT:
        # As on many web pages, the only text about the image is the name of its file.
        sidecar = source.read_json(f"{Path(name).stem}.json") | {"caption": name}
        files.append(DemoFile(name, source.read(name), sidecar))
    write_folder(Path(path), " ".join(FOR_LATENT), files)
    overrides = [f"workspace={images.workspace}-latent", f"sources.photographs.path={path}"]
    recipe = load_recipe("demo_latent", overrides)
    try:
        run_and_report(recipe, until="pack")
    except HubOfflineError:
        print("Hugging Face is not reachable: the demo leaves out the captioner and `latent`")
        return None
    return recipe


def print_results(stages: Sequence[Stage]) -> None:
    """Print the result and the page of each stage, and queries to try."""
    print("\nwhat each stage did, and the page to open in a browser")
    for stage in stages:
        print(f"  {stage.name:<19}{stage.result}")
        if stage.page:
            print(f"  {'':<19}file://{stage.page}")
    print("\ntry")
    for query in QUERIES:
        print(f'  .venv/bin/nextscale sql demo "{query}"')


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
