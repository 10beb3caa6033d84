"""The ``nextscale edits`` commands. Those for benchmarks are in ``lab/commands.py``."""

from pathlib import Path
from typing import Annotated

from nextscale.infra.messages import echo
from nextscale.tools.commands.options import (
    NumCpus,
    Overrides,
    Ray,
    RecipeFile,
    load,
    option,
    output,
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
    from nextscale.tools.find_subjects import find_subjects

    dataset = load(recipe, overrides)
    count = find_subjects(dataset, Path(output), by, similarity, inputs, outputs, ray, num_cpus)
    echo(f"{output}: {count:,} candidates")
    print_next("curate", "subjects", f"sources.found.path={Path(output).absolute()}")


COMMANDS = (find_subjects,)
