"""Arguments that several commands share, and helpers for confirmations and output."""

import shlex
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from typer import Argument, Option

from nextscale.infra.errors import ConfigError, ConfirmationError
from nextscale.infra.messages import complete_commands, echo, lasting_overrides
from nextscale.infra.plain_text import for_terminal

if TYPE_CHECKING:
    from nextscale.pipelines.mixtures.recipe import Mixture
    from nextscale.pipelines.recipes.recipe import Recipe

NOTHING_KEPT = 3  # The exit status of a run that has kept no sample.
TOKENIZER_HELP = (
    "a built-in name, MODULE:CLASS, '{use: var, weights: PATH}' or a trained .safetensors file"
)


def argument(help_: str, metavar: str | None = None) -> Any:
    """Declare a positional Typer argument with a help text."""
    return Argument(help=help_, metavar=metavar, show_default=False)


def option(help_: str, *names: str, metavar: str | None = None) -> Any:
    """Declare a Typer option. Pass a flag's name, or Typer also adds a ``--no-`` form."""
    return Option(*names, help=help_, metavar=metavar)


def output(help_: str) -> Any:
    """Declare the option ``--output PATH``, or ``-o``, with a help text."""
    return option(help_, "--output", "-o", metavar="PATH")


RecipeFile = Annotated[
    str,
    argument(
        "The recipe: a YAML file or a built-in name (default: the only recipe in the current "
        "folder)."
    ),
]
Overrides = Annotated[
    list[str] | None,
    argument(
        "Recipe values to override, such as documents.level=512 or workspace=s3://bucket/folder.",
        "KEY=VALUE",
    ),
]
Workspace = Annotated[
    str | None,
    option(
        "The workspace folder or bucket URL to use, instead of taking it from a recipe. You can "
        "also write workspace=PATH.",
        "--workspace",
        "-w",
        metavar="PATH",
    ),
]
Ray = Annotated[
    str | None,
    option(
        "Run on an existing Ray cluster. The address is `auto` or HOST:PORT.", metavar="ADDRESS"
    ),
]
NumCpus = Annotated[
    int | None, option("Number of CPU cores to use on this machine (default: all).")
]
Yes = Annotated[
    bool, option("Do not ask before work is paid for again, or results are replaced.", "--yes")
]
AllowEmpty = Annotated[
    bool, option("Exit with status 0 instead of 3 if no sample is kept.", "--allow-empty")
]
DryRun = Annotated[
    bool, option("Show what would be removed, without removing anything.", "--dry-run")
]


def load(recipe: str, overrides: Sequence[str] | None) -> "Recipe":
    """Load a recipe with KEY=VALUE overrides. The late import keeps ``--help`` fast."""
    from nextscale.pipelines.recipes.load import load_recipe

    return load_recipe(recipe, overrides or ())


def load_mixture(recipe: str, overrides: Sequence[str] | None) -> tuple["Mixture", Path]:
    """Load a mixture with KEY=VALUE overrides, and also return the folder of its file."""
    from nextscale.pipelines.mixtures import recipe as mixture

    return mixture.load_mixture(recipe, overrides or ())


def numbers[T](text: str, type_: Callable[[str], T], name: str) -> tuple[T, ...]:
    """Parse the option ``name`` as comma-separated, non-negative numbers. Raises ConfigError."""
    try:
        values = tuple(map(type_, text.split(",")))
    except ValueError:
        raise ConfigError(f"{name} is {text}: use numbers with commas, such as 1,2") from None
    if any(float(word) < 0 for word in text.split(",")):
        raise ConfigError(f"{name} is {text}: use at least 0")
    return values


def run_confirmed[T](command: Callable[[bool], T], yes: bool) -> T:
    """Call ``command(yes)``, and again with True if it needs a confirmation that the user gives.

    Raises ConfigError if the user declines, or if the input is not a terminal.
    """
    try:
        return command(yes)
    except ConfirmationError as error:
        if not sys.stdin.isatty():
            raise ConfigError(
                f"{error.problem}. Add --yes to do so, or {error.other_fix}"
            ) from None
        answer = input(f"{for_terminal(complete_commands(error.problem))}. Continue? [y/N] ")
        if answer.strip().lower() not in ("y", "yes"):
            raise ConfigError("stopped: nothing was lost") from None
        return command(True)


def exit_status(recipe: "Recipe", allow_empty: bool, *, needs_documents: bool = False) -> int:
    """Return the exit status after curation, which is an error if the dataset is empty.

    With ``needs_documents``, samples that are kept without a document do not count.
    """
    from nextscale.pipelines.summary.rejections import count_documents, has_kept_samples

    has_output = count_documents(recipe) > 0 if needs_documents else has_kept_samples(recipe)
    return 0 if allow_empty or has_output else NOTHING_KEPT


def print_lines(lines: Iterable[object]) -> None:
    for line in lines:
        echo(line)


def print_next(command: str, *arguments: object, overrides: Sequence[str] | None = None) -> None:
    """Suggest the next command. It goes to stderr, because programs may parse stdout."""
    words = [*command.split(), *map(str, arguments), *lasting_overrides(overrides or ())]
    sys.stdout.flush()
    echo(f"Next: nextscale {shlex.join(words)}", file=sys.stderr)
