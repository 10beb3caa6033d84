"""``nextscale edits …``"""

from pathlib import Path
from typing import Annotated

from nextscale.pipelines.commands.options import (
    NumCpus,
    Overrides,
    Ray,
    RecipeFile,
    argument,
    load,
    option,
    output,
    print_lines,
    print_next,
)

HELP = "Work with edited images: find-subjects, benchmark, score."


def find_subjects(
    recipe: RecipeFile,
    overrides: Overrides = None,
    *,
    output: Annotated[str, output("a new folder")],
    by: Annotated[
        str | None,
        option("equal for images that occur together; only for `media: image`", metavar="SQL"),
    ] = None,
    similarity: Annotated[
        tuple[float, float] | None,
        option("of the embeddings (default: the measured range of their model)", metavar="MIN MAX"),
    ] = None,
    inputs: Annotated[int, option("at most")] = 4,
    outputs: Annotated[int, option("images of a place to create")] = 2,
    ray: Ray = None,
    num_cpus: NumCpus = None,
) -> None:
    """Find pairs of images with the same subject."""
    from nextscale.pipelines.experiments.edits.find_subjects import find_subjects

    dataset = load(recipe, overrides)
    count = find_subjects(dataset, Path(output), by, similarity, inputs, outputs, ray, num_cpus)
    print(f"{output}: {count:,} candidates")
    print_next("curate", "subjects", f"sources.found.path={Path(output).absolute()}")


def benchmark(
    recipe: RecipeFile,
    overrides: Overrides = None,
    *,
    output: Annotated[str, output("a new folder")],
    by: Annotated[str, option("the task, optionally as CATEGORY/TASK", metavar="SQL")],
    rule: Annotated[str, option("the rule that rejects the pairs to use")] = "held_out",
    samples: Annotated[int, option("per task")] = 100,
) -> None:
    """Write held-out pairs as a benchmark for image editing."""
    from nextscale.pipelines.experiments.edits.benchmark import create_benchmark

    print_lines(create_benchmark(load(recipe, overrides), Path(output), by, rule, samples))
    print_next("edits score", output, "RESULTS", "JUDGE")


def score(
    benchmark: Annotated[
        str, argument("a folder of `nextscale edits benchmark`, GEdit-Bench or ImgEdit-Bench")
    ],
    results: Annotated[str, argument("a folder with the edited images, KEY.png")],
    judge: Annotated[str, argument("a YAML file with the parameters of the judge")],
    output: Annotated[str | None, output("a JSON Lines file for the scores of each pair")] = None,
) -> None:
    """Rate the edits of a model on a benchmark."""
    from nextscale.pipelines.experiments.edits.score import score_edits

    print_lines(score_edits(Path(benchmark), Path(results), judge, output))


COMMANDS = (find_subjects, benchmark, score)
