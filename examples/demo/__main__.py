"""``make demo``: the paper's pipeline on photographs and clips, and what each stage did.

python -m nextscale.examples.demo [key=value ...]
"""

import sys
from collections.abc import Sequence

from nextscale.examples.demo.sources import write_clips, write_photographs
from nextscale.examples.demo.stages import Stage, describe_stages
from nextscale.examples.demo.update import finish_training, run_and_report
from nextscale.infra.errors import NextscaleError
from nextscale.infra.networks.hub import HubOfflineError
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.tools.commands.cli import show_messages

# These changes replace all published models by bundled ones, and keep the given captions.
OFFLINE = (
    "encoder=null",
    "scores.models.operators=[aesthetics, topics]",
    "duplicates.cropped=null",
    "decide.rules.crop.keep='true'",
    "captions={operator: {engine: given}}",
    "tokenizer=nextscale",
)
QUERIES = (
    "SELECT topic, status, count(*) FROM outcomes GROUP BY ALL ORDER BY ALL",
    "SELECT key, aesthetic, clarity FROM scores ORDER BY aesthetic DESC NULLS LAST LIMIT 5",
    "SELECT reason, failed_message FROM results WHERE status = 'failed'",
)
NEXT_STEPS = """next
  docs/tutorial.md                          from a folder to a trained model, step by step
  .venv/bin/nextscale init images FOLDER    write a recipe for your own images"""


def main(overrides: Sequence[str]) -> int:
    show_messages()
    try:
        images = pack_photographs(overrides)
        finish_training(images)
        clips = curate_clips(images)
        stages = list(describe_stages(images, clips))
    except NextscaleError as error:
        print(f"demo: {error}", file=sys.stderr)
        return 2
    print_results(stages)
    print(f"\n{NEXT_STEPS}")
    return 0


def pack_photographs(overrides: Sequence[str]) -> Recipe:
    """Pack the demo's photographs, and return their recipe."""
    recipe = load_recipe("demo", overrides)
    write_photographs(recipe.sources[0].storage.root)
    try:
        run_and_report(recipe, until="pack")
    except HubOfflineError:
        print("Hugging Face is not reachable: the demo uses the small bundled models instead")
        recipe = load_recipe("demo", [*overrides, *OFFLINE])
        run_and_report(recipe, until="pack")
    return recipe


def curate_clips(images: Recipe) -> Recipe:
    """Select the frames of the demo's clips in their own workspace, and return their recipe."""
    path = f"{images.sources[0].storage.root}-clips"
    write_clips(path)
    overrides = [f"workspace={images.workspace}-clips", f"sources.clips.path={path}"]
    recipe = load_recipe("demo_clips", overrides)
    run_and_report(recipe, until="curate")
    return recipe


def print_results(stages: Sequence[Stage]) -> None:
    """Print the result and the page of each stage, and queries to try."""
    print("\nwhat each stage did, and the page to open in a browser")
    for stage in stages:
        print(f"  {stage.name:<19}{stage.result}")
        if stage.page:
            print(f"  {'':<19}file://{stage.page}")
    print("\ntry")
    print("  .venv/bin/nextscale explore demo")
    for query in QUERIES:
        print(f'  .venv/bin/nextscale sql demo "{query}"')


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
