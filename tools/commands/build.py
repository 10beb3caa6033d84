"""The commands that build a dataset, and train on it."""

import json
import pkgutil
import shlex
import time
from typing import Annotated, Any, Literal

import typer

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.infra.messages import echo
from nextscale.infra.training.launcher import is_first_rank
from nextscale.infra.training.slurm import tasks_as_ranks
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.kinds import KINDS, TRAININGS, check_kind
from nextscale.tools.commands.options import (
    AllowEmpty,
    NumCpus,
    Overrides,
    Ray,
    RecipeFile,
    Yes,
    argument,
    exit_status,
    load,
    load_mixture,
    option,
    output,
    print_lines,
    print_next,
    run_confirmed,
)

Step = Literal["curate", "tokenize", "pack", "train"]
Format = Literal["webdataset", "parquet", "imagefolder", "infinity", "folder"]
Tag = Annotated[
    str | None,
    option("Freeze the result under a name, which commands read as RECIPE@NAME.", metavar="NAME"),
]


def _print_schema(is_set: bool) -> None:
    """Handle ``--schema``: print the JSON Schema of recipes, and exit."""
    if is_set:
        from nextscale.infra.user_errors import require_extras

        require_extras("tokenize")
        from nextscale.pipelines.recipes.schema import recipe_schema

        echo(json.dumps(recipe_schema(), indent=1))
        raise typer.Exit


def init(
    media: Annotated[
        str,
        argument(
            "The modality of your data, such as images, videos, texts, web, conversations or "
            "pairs. With `mixture`, the paths are recipes of one workspace."
        ),
    ],
    path: Annotated[
        list[str],
        argument(
            "Where your data is: a folder, file or glob pattern, either local or a URL such as "
            "s3://…. Each path becomes a source."
        ),
    ],
    output: Annotated[str | None, output("The recipe file to write (default: MEDIA.yaml).")] = None,
    workspace: Annotated[
        str | None,
        option(
            "The folder or bucket URL for all results, which the recipe stores (default: "
            "workspace/NAME next to the recipe). Several recipes can share it.",
            "--workspace",
            "-w",
            metavar="PATH",
        ),
    ] = None,
    offline: Annotated[
        bool, option("Score with the small bundled models, which need no download.", "--offline")
    ] = False,
    captions: Annotated[
        bool | None,
        option(
            "Let a small local model write missing captions (default: for images if more than 5% "
            "but at most 1,000 are missing, and for up to 1,000 videos with 5 GB in total).",
            "--captions/--no-captions",
        ),
    ] = None,
    crawl: Annotated[
        bool | None,
        option(
            "Write the stricter rules for images from the web (default: for img2dataset's files "
            "and for samples with URLs).",
            "--crawl/--no-crawl",
        ),
    ] = None,
    server: Annotated[
        str | None,
        option(
            "An OpenAI-compatible server with a vision-language model, such as "
            "http://localhost:8000/v1. It writes missing captions and the texts between frames, "
            "and judges edits.",
            metavar="URL",
        ),
    ] = None,
    paper: Annotated[
        bool,
        option(
            "Write the paper's pipeline for images or videos: filters, topic resampling, "
            "recaptioning at --server, self-correction and packs.",
            "--paper",
        ),
    ] = False,
    schema: Annotated[
        bool,
        typer.Option(
            "--schema",
            callback=_print_schema,
            is_eager=True,
            help="Print the JSON Schema of recipes, for completion in editors, and exit.",
        ),
    ] = False,
) -> None:
    """Write a commented recipe for your data, or a mixture of recipes."""
    if media == "mixture":
        from nextscale.tools.init.init_mixture import create_mixture

        dataset_options = {
            "--workspace": workspace,
            "--offline": offline,
            "--captions" if captions else "--no-captions": captions is not None,
            "--crawl" if crawl else "--no-crawl": crawl is not None,
            "--server": server,
            "--paper": paper,
        }
        for name, value in dataset_options.items():
            if value:
                raise ConfigError(f"{name} is for a dataset's recipe, not a mixture: remove it")
        mixture = create_mixture(path, output)
        print_lines(mixture.notes)
        print_next("pack", mixture.path)
        return

    from nextscale.tools.init.init import create_recipe

    recipe = create_recipe(
        media,
        path,
        output,
        workspace=workspace,
        offline=offline,
        captions=captions,
        crawl=crawl,
        server=server,
        paper=paper,
    )
    print_lines(recipe.notes)
    print_next("pack" if paper else "curate", recipe.path)


def doctor(
    recipe: Annotated[
        str | None, argument("A recipe to check as well, together with its workspace.")
    ] = None,
    overrides: Overrides = None,
    ray: Ray = None,
) -> int:
    """Check the installation, the machine, the store and the cluster.

    The exit status is 1 if a check has found a problem.
    """
    from nextscale.tools.workspace.doctor import run_checks

    status = 0
    for name, is_ok, text in run_checks(recipe, ray, overrides or ()):
        echo(f"{'ok' if is_ok else 'PROBLEM':<8} {name:<8} {text}")
        if not is_ok:
            status = 1

    if status == 0:
        if recipe:
            print_next("curate", recipe, overrides=overrides)
        else:
            print_next("init", "images", "FOLDER")
    return status


def estimate(
    recipe: RecipeFile,
    overrides: Overrides = None,
    rows: Annotated[
        int | None,
        option(
            "Number of random samples to process for the estimate (default: 500, or 64 to "
            "tokenize without a GPU)."
        ),
    ] = None,
    seed: Annotated[int, option("Seed for choosing the random samples.")] = 0,
    ray: Ray = None,
    num_cpus: NumCpus = None,
) -> None:
    """Estimate what a recipe costs and keeps, from a sample.

    For a mixture, estimate each of its datasets up to the tokens, and their total.
    """
    if check_kind(recipe, "dataset", "mixture") == "mixture":
        from nextscale.tools.estimate.mixture import estimate_mixture

        print_lines(estimate_mixture(*load_mixture(recipe, overrides), rows, seed, ray, num_cpus))
        print_next("pack", recipe, overrides=overrides)
        return
    from nextscale.tools.estimate.estimate import estimate_recipe

    dataset = load(recipe, overrides)
    print_lines(estimate_recipe(dataset, rows, seed, ray, num_cpus))
    print_next("curate", recipe, overrides=overrides)


def curate(
    recipe: RecipeFile,
    overrides: Overrides = None,
    ray: Ray = None,
    num_cpus: NumCpus = None,
    yes: Yes = False,
    allow_empty: AllowEmpty = False,
    tag: Tag = None,
) -> int:
    """Score, deduplicate, filter and caption the samples."""
    return run(recipe, overrides, "curate", ray, num_cpus, yes, allow_empty, tag)


def pack(
    recipe: RecipeFile,
    overrides: Overrides = None,
    ray: Ray = None,
    num_cpus: NumCpus = None,
    yes: Yes = False,
    allow_empty: AllowEmpty = False,
    tag: Tag = None,
) -> int:
    """Curate, tokenize and pack a dataset, or a mixture of datasets."""
    if check_kind(recipe, "dataset", "mixture") == "dataset":
        return run(recipe, overrides, "pack", ray, num_cpus, yes, allow_empty, tag)
    from nextscale.pipelines.mixtures.dag import mix
    from nextscale.tools.reports.mixture import result_lines

    result = run_confirmed(lambda yes: mix(recipe, overrides or (), ray, num_cpus, yes, tag), yes)
    print_lines(result_lines(result))
    mixture, _ = load_mixture(recipe, overrides)
    print_next("report" if mixture.train is None else "train", recipe, overrides=overrides)
    return 0


def train(recipe: RecipeFile, overrides: Overrides = None) -> None:
    """Train the decoder on packs, or run another kind of training.

    The recipe either describes a dataset or a mixture and has a `train` section, or its `kind` is
    decoder_training, tokenizer_training, diffusion_training or reinforce. For several GPUs, start
    it with `torchrun -m nextscale train RECIPE`, or with Slurm's `srun` and one task per GPU.
    """
    with tasks_as_ranks():
        next_command = _train(recipe, overrides or ())
        if next_command and is_first_rank():  # Only the first rank prints.
            print_next(*next_command)


def _train(recipe: str, overrides: config.Overrides) -> list[str]:
    """Run the training that the recipe's ``kind`` selects, and return the command to suggest."""
    kind = KINDS[check_kind(recipe, "dataset", "mixture", *TRAININGS)]
    if kind.train:
        settings = config.load(pkgutil.resolve_name(kind.recipe), recipe_path(recipe), overrides)
        return pkgutil.resolve_name(kind.train)(settings)

    from nextscale.pipelines.train.train import train_decoder

    return _export_command(train_decoder(recipe, overrides))


def _export_command(folder: str) -> list[str]:
    """Return the command that exports the last checkpoint of a training, if it has one."""
    from nextscale.infra.training.checkpoint import newest_checkpoint

    checkpoint = newest_checkpoint(folder)
    return ["model export", str(checkpoint), "model"] if checkpoint else []


def run(
    recipe: RecipeFile,
    overrides: Overrides = None,
    until: Annotated[
        Step | None,
        option("The last step to run (default: the last step that the recipe configures)."),
    ] = None,
    ray: Ray = None,
    num_cpus: NumCpus = None,
    yes: Yes = False,
    allow_empty: AllowEmpty = False,
    tag: Tag = None,
) -> int:
    """Run all steps of a recipe: curate, tokenize, pack and train."""
    from nextscale.pipelines.run import run
    from nextscale.pipelines.summary.rejections import may_retry
    from nextscale.tools.reports.job_graph import describe_limit

    dataset = load(recipe, overrides)
    started_unix_s = time.time()
    result = run_confirmed(
        lambda yes: run(
            recipe if tag else dataset,  # A tag stores the file.
            until,
            ray_address=ray,
            num_cpus=num_cpus,
            yes=yes,
            name=recipe,
            overrides=overrides if tag and overrides else (),
            tag=tag,
        ),
        yes,
    )
    limit = describe_limit(dataset.storage, result.tables, started_unix_s)
    if limit:
        echo(limit)
    if may_retry(result.funnel.items()):
        retry = shlex.join([recipe, *(overrides or ())])
        echo(f"To compute the failed samples again: nextscale workspace retry {retry}")
    echo(f"The tables are in {result.workspace}")
    if result.packs:
        echo(f"The packs are in {result.packs}: read them with nextscale.open_packs")
    if result.packs and dataset.train is None:
        echo("To train a model on them, first add a `train` section: see docs/guides/training.md")
        print_next("train", recipe, overrides=overrides)
    elif result.packs and until == "pack":
        print_next("train", recipe, overrides=overrides)
    elif until == "tokenize" and dataset.pack is not None:
        print_next("pack", recipe, overrides=overrides)
    else:
        print_next("report", recipe, overrides=overrides)
    needs_documents = until != "curate" and dataset.tokenize is not None
    return exit_status(dataset, allow_empty, needs_documents=needs_documents)


def export(
    recipe: RecipeFile,
    overrides: Overrides = None,
    format: Annotated[
        Format | None,
        option("File format of the export (default: webdataset for images, otherwise folder)."),
    ] = None,
    output: Annotated[
        str | None,
        option(
            "The folder to write, which must be new or an earlier export (default: in the "
            "workspace).",
            "--output",
            "-o",
            metavar="FOLDER",
        ),
    ] = None,
    images: Annotated[
        Literal["original", "level"],
        option(
            "Which images to export: `original` for their full size, or `level` for JPEGs at the "
            "recipe's training resolution."
        ),
    ] = "original",
    by_size: Annotated[
        bool,
        option(
            "Write a separate folder for each image size. Use it with `--images level`.",
            "--by-size",
        ),
    ] = False,
    one_caption: Annotated[
        bool,
        option(
            "If a sample has several captions, write only one to its text file (for `--format "
            "folder`).",
            "--one-caption",
        ),
    ] = False,
    scores: Annotated[
        str | None,
        option("Score columns to export with each sample, separated by commas.", metavar="A,B"),
    ] = None,
    fields: Annotated[
        str | None,
        option(
            "Metadata fields to export with each sample, separated by commas, or `all` (default: "
            "licence, author and URL).",
            metavar="A,B",
        ),
    ] = None,
    seed: Annotated[int, option("Seed for shuffling the exported samples.")] = 0,
    ray: Ray = None,
    num_cpus: NumCpus = None,
    yes: Yes = False,
) -> None:
    """Write the kept samples in the formats that other trainers read.

    For a mixture, write one export for each component, with the samples that its packs have.
    """
    from nextscale.tools.export.export import Export, export_dataset

    options: dict[str, Any] = {
        "format": format,
        "output": output,
        "images": images,
        "by_size": by_size,
        "one_caption": one_caption,
        "fields": None if fields is None else _split_names(fields),
        "scores": _split_names(scores or ""),
        "seed": seed,
        "ray_address": ray,
        "num_cpus": num_cpus,
        "name": recipe,
    }

    def write(yes: bool) -> list[Export]:
        if check_kind(recipe, "dataset", "mixture") == "dataset":
            return [export_dataset(load(recipe, overrides), yes=yes, **options)]
        from nextscale.tools.export.mixture import export_mixture

        return export_mixture(*load_mixture(recipe, overrides), yes=yes, **options)

    for written in run_confirmed(write, yes):
        num_held_out = written.num_validation
        validation = f", {num_held_out:,} for validation" if num_held_out else ""
        echo(f"{written.num_examples:,} examples for training{validation}: {written.path}")
        if written.num_left_out:
            advice = ". Without --images level, any size is exported" if images == "level" else ""
            echo(
                f"{written.num_left_out:,} more pass the rules, but have no document: see "
                f"`nextscale stats`{advice}"
            )
        if written.num_masked:
            echo(
                f"{written.num_masked:,} more are left out, because other trainers would learn "
                "their answers without loss, such as those with `weight: 0`"
            )
        echo(f"{written.path}/README.md describes them")


def _split_names(text: str) -> list[str]:
    """Split a comma-separated option, and ignore empty items."""
    return [name for name in text.split(",") if name]


COMMANDS = (init, doctor, estimate, curate, pack, train, run, export)
