"""The commands that build a dataset, and train on it."""

import json
import os
from dataclasses import replace
from typing import Annotated, Literal

import typer

from nextscale.infra import config
from nextscale.infra.training.slurm import tasks_as_ranks
from nextscale.pipelines.commands.options import (
    AllowEmpty,
    NumCpus,
    Overrides,
    Ray,
    RecipeFile,
    Yes,
    argument,
    exit_status,
    load,
    option,
    output,
    print_lines,
    print_next,
    run_confirmed,
)
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.kinds import TRAININGS, check_kind

Step = Literal["curate", "tokenize", "pack", "train"]
Format = Literal["webdataset", "parquet", "imagefolder", "infinity", "folder"]
Price = Annotated[float | None, option("in any currency (default: the recipe's `prices`)")]


def _print_schema(is_set: bool) -> None:
    if is_set:
        from nextscale.infra.user_errors import require_extras

        require_extras("tokenize")
        from nextscale.pipelines.recipes.schema import recipe_schema

        print(json.dumps(recipe_schema(), indent=1))
        raise typer.Exit


def init(
    media: Annotated[str, argument("such as images, videos, texts, web, conversations or pairs")],
    path: Annotated[str, argument("a folder, a file or a pattern; local, or a URL such as s3://…")],
    output: Annotated[str | None, output("the recipe to write (default: MEDIA.yaml)")] = None,
    offline: Annotated[
        bool, option("use the small bundled models, which need no download", "--offline")
    ] = False,
    captions: Annotated[
        bool | None,
        option(
            "let a small local model write the missing captions of images "
            "(default: if more than 5% but at most 1,000 are missing)",
            "--captions/--no-captions",
        ),
    ] = None,
    schema: Annotated[
        bool,
        typer.Option(
            "--schema",
            callback=_print_schema,
            is_eager=True,
            help="only print the JSON Schema of recipes, for editors",
        ),
    ] = False,
) -> None:
    """Write a commented recipe for your images, videos or texts."""
    from nextscale.pipelines.workspace.init import create_recipe

    recipe = create_recipe(media, path, output, offline=offline, captions=captions)
    print_lines(recipe.notes)
    print_next("curate", recipe.path)


def doctor(
    recipe: Annotated[str | None, argument("also check this recipe and its workspace")] = None,
    ray: Ray = None,
) -> int:
    """Check the installation, the machine, the store and the cluster.

    The exit status is 1 if a check has found a problem.
    """
    from nextscale.pipelines.workspace.doctor import run_checks

    status = 0
    for name, is_ok, text in run_checks(recipe, ray):
        print(f"{'ok' if is_ok else 'PROBLEM':<8} {name:<8} {text}", flush=True)
        status |= not is_ok
    if not status:
        print_next(*(("curate", recipe) if recipe else ("init", "images", "FOLDER")))
    return status


def estimate(
    recipe: RecipeFile,
    overrides: Overrides = None,
    rows: Annotated[
        int | None, option("rows to run (default: 500; 64 to tokenize without a GPU)")
    ] = None,
    seed: Annotated[int, option("of the sample")] = 0,
    cpu_hour_price: Price = None,
    gpu_hour_price: Price = None,
    million_tokens_price: Price = None,
    ray: Ray = None,
    num_cpus: NumCpus = None,
) -> None:
    """Estimate what a recipe costs and keeps, from a sample."""
    from nextscale.pipelines.workspace.estimate.estimate import estimate_recipe

    dataset = load(recipe, overrides)
    given = {"cpu_hour": cpu_hour_price, "gpu_hour": gpu_hour_price}
    given["million_tokens"] = million_tokens_price
    prices = replace(dataset.prices, **{k: v for k, v in given.items() if v is not None})
    print_lines(estimate_recipe(dataset, rows, seed, prices, ray, num_cpus))
    print_next("curate", recipe, overrides=overrides)


def curate(
    recipe: RecipeFile,
    overrides: Overrides = None,
    ray: Ray = None,
    num_cpus: NumCpus = None,
    yes: Yes = False,
    allow_empty: AllowEmpty = False,
) -> int:
    """Score, deduplicate, filter and caption the samples."""
    return run(recipe, overrides, "curate", ray, num_cpus, yes, allow_empty)


def pack(
    recipe: RecipeFile,
    overrides: Overrides = None,
    ray: Ray = None,
    num_cpus: NumCpus = None,
    yes: Yes = False,
    allow_empty: AllowEmpty = False,
) -> int:
    """Curate, tokenize and pack a dataset, or a mixture of datasets."""
    if check_kind(recipe, "dataset", "mixture") == "dataset":
        return run(recipe, overrides, "pack", ray, num_cpus, yes, allow_empty)
    from nextscale.pipelines.mix import mix, result_lines

    result = run_confirmed(lambda yes: mix(recipe, overrides or (), ray, num_cpus, yes), yes)
    print_lines(result_lines(result))
    print_next("packs inspect", result.table.name, "-w", result.workspace)
    return 0


def train(recipe: RecipeFile, overrides: Overrides = None) -> None:
    """Train the decoder on packs, or what the file's `kind` states.

    The recipe is that of a dataset with a `train` section, or has the kind decoder_training,
    tokenizer_training, diffusion_training or reinforce. For several GPUs, start it with
    `torchrun -m nextscale train RECIPE`, or with Slurm's `srun` and a task per GPU.
    """
    with tasks_as_ranks():
        following = _train(recipe, overrides or ())
        if following and os.environ.get("RANK", "0") == "0":  # only the first rank prints
            print_next(*following)


def _train(recipe: str, changes: config.Overrides) -> list[str]:
    """Train, and return the command to suggest next."""
    kind, path = check_kind(recipe, "dataset", *TRAININGS), recipe_path(recipe)
    if kind == "tokenizer_training":
        from nextscale.tokenize_offline.training.recipe import TrainTokenizer
        from nextscale.tokenize_offline.training.train import train_tokenizer

        tokenizer = config.load(TrainTokenizer, path, changes)
        train_tokenizer(tokenizer)
        following = ["report", "RECIPE", "--compare", tokenizer.output]
    elif kind == "diffusion_training":
        from nextscale.pipelines.experiments.diffusion import train_diffusion
        from nextscale.tokenize_offline.diffusion.training import TrainDecoder

        diffusion = config.load(TrainDecoder, path, changes)
        train_diffusion(diffusion)
        following = ["report", diffusion.tokenized_dataset, "--decoder", diffusion.output]
    elif kind == "reinforce":
        from nextscale.pipelines.experiments.reinforce.reinforce import train_on_rewards
        from nextscale.pipelines.recipes.reinforce import ReinforceRecipe

        model = train_on_rewards(config.load(ReinforceRecipe, path, changes))
        following = ["model sample", str(model), "a red bus"]
    else:
        from nextscale.pipelines.phases.train.train import train_decoder

        following = _export_command(train_decoder(recipe, changes))
    return following


def _export_command(folder: str) -> list[str]:
    """Return the command that exports the last checkpoint of a training, if it has one."""
    from nextscale.infra.training.checkpoint import newest_checkpoint

    checkpoint = newest_checkpoint(folder)
    return ["model export", str(checkpoint), "model"] if checkpoint else []


def run(
    recipe: RecipeFile,
    overrides: Overrides = None,
    until: Annotated[
        Step | None, option("the last step (default: the last for which the recipe has a section)")
    ] = None,
    ray: Ray = None,
    num_cpus: NumCpus = None,
    yes: Yes = False,
    allow_empty: AllowEmpty = False,
) -> int:
    """Run all steps of a recipe: curate, tokenize, pack and train."""
    from nextscale.pipelines.run import run

    dataset = load(recipe, overrides)
    result = run_confirmed(
        lambda yes: run(dataset, until, ray_address=ray, num_cpus=num_cpus, yes=yes, name=recipe),
        yes,
    )
    print(f"The tables are in {result.workspace}")
    if result.packs:
        print(f"The packs are in {result.packs}: read them with nextscale.open_packs")
    if result.packs and until == "pack" and dataset.train is not None:
        print_next("train", recipe, overrides=overrides)
    elif until == "tokenize" and dataset.pack is not None:
        print_next("pack", recipe, overrides=overrides)
    else:
        print_next("report", recipe, overrides=overrides)
    return exit_status(dataset, allow_empty)


def export(
    recipe: RecipeFile,
    overrides: Overrides = None,
    format: Annotated[
        Format | None, option("of the files (default: webdataset for images, otherwise folder)")
    ] = None,
    output: Annotated[
        str | None,
        option("a new folder (default: in the workspace)", "--output", "-o", metavar="FOLDER"),
    ] = None,
    images: Annotated[
        Literal["original", "level"],
        option("the images at their full size, or the JPEGs of the documents"),
    ] = "original",
    by_size: Annotated[bool, option("a folder for each size of `level`", "--by-size")] = False,
    one_caption: Annotated[
        bool, option("only one of several captions in each text file", "--one-caption")
    ] = False,
    scores: Annotated[str | None, option("columns to add", metavar="A,B")] = None,
    fields: Annotated[
        str | None,
        option("of the metadata, or `all` (default: licence, author and URL)", metavar="A,B"),
    ] = None,
    seed: Annotated[int, option("of the order")] = 0,
    ray: Ray = None,
    num_cpus: NumCpus = None,
    yes: Yes = False,
) -> None:
    """Write the kept samples in the formats that other trainers read."""
    from nextscale.pipelines.export.export import Export, export_dataset

    def write(yes: bool) -> Export:
        return export_dataset(
            load(recipe, overrides),
            format,
            output=output,
            images=images,
            by_size=by_size,
            one_caption=one_caption,
            fields=None if fields is None else [*filter(None, fields.split(","))],
            scores=[*filter(None, (scores or "").split(","))],
            seed=seed,
            ray_address=ray,
            num_cpus=num_cpus,
            yes=yes,
            name=recipe,
        )

    written = run_confirmed(write, yes)
    validation = f", {written.num_validation:,} for validation" * bool(written.num_validation)
    print(f"{written.num_examples:,} examples for training{validation}: {written.path}")
    if written.num_left_out:
        print(
            f"{written.num_left_out:,} more pass the rules, but have no document: see `nextscale "
            "stats`. documents.level, documents.max_cropped and the tokenizer limit size and shape"
        )
    print(f"{written.path}/README.md describes them")


COMMANDS = (init, doctor, estimate, curate, pack, train, run, export)
