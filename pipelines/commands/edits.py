"""The ``nextscale edits`` commands, which build and score data for image editing."""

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
    output: Annotated[str, output("The folder to write, which must not exist yet.")],
    by: Annotated[
        str | None,
        option(
            "SQL expression that has the same value for related images, such as a photo series. "
            "Only for recipes with `media: image`.",
            metavar="SQL",
        ),
    ] = None,
    similarity: Annotated[
        tuple[float, float] | None,
        option(
            "Range of cosine similarity in which two images may show the same subject (default: "
            "the range measured for the embedding model).",
            metavar="MIN MAX",
        ),
    ] = None,
    inputs: Annotated[int, option("Maximum number of input images for each candidate pair.")] = 4,
    outputs: Annotated[
        int,
        option(
            "How many images of each series, clip or web page become the output image of a pair."
        ),
    ] = 2,
    ray: Ray = None,
    num_cpus: NumCpus = None,
) -> None:
    """Find pairs of images with the same subject."""
    from nextscale.pipelines.find_subjects import find_subjects

    dataset = load(recipe, overrides)
    count = find_subjects(dataset, Path(output), by, similarity, inputs, outputs, ray, num_cpus)
    print(f"{output}: {count:,} candidates")
    print_next("curate", "subjects", f"sources.found.path={Path(output).absolute()}")


def benchmark(
    recipe: RecipeFile,
    overrides: Overrides = None,
    *,
    output: Annotated[str, output("The folder to write, which must not exist yet.")],
    by: Annotated[
        str,
        option(
            "SQL expression that gives each pair's editing task, as TASK or CATEGORY/TASK.",
            metavar="SQL",
        ),
    ],
    rule: Annotated[
        str,
        option(
            "Name of the recipe's rule that holds pairs out of training. The benchmark uses the "
            "pairs that it rejects."
        ),
    ] = "held_out",
    samples: Annotated[int, option("Number of pairs to include for each editing task.")] = 100,
) -> None:
    """Write held-out pairs as a benchmark for image editing."""
    from nextscale.lab.edits.benchmark import create_benchmark

    print_lines(create_benchmark(load(recipe, overrides), Path(output), by, rule, samples))
    print_next("edits score", output, "RESULTS", "JUDGE")


def score(
    benchmark: Annotated[
        str,
        argument(
            "The benchmark folder: the output of `nextscale edits benchmark`, GEdit-Bench or "
            "ImgEdit-Bench."
        ),
    ],
    results: Annotated[
        str,
        argument(
            "The folder with the model's edited images, named KEY.png after the benchmark's keys."
        ),
    ],
    judge: Annotated[
        str, argument("A YAML file that configures the vision-language model that rates the edits.")
    ],
    output: Annotated[
        str | None, output("Also write the scores of each pair to this JSON Lines file.")
    ] = None,
) -> None:
    """Rate the edits of a model on a benchmark."""
    from nextscale.lab.edits.score import score_edits

    print_lines(score_edits(Path(benchmark), Path(results), judge, output))


COMMANDS = (find_subjects, benchmark, score)
