"""Arguments that several commands share, and how commands ask and end."""

import shlex
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

from typer import Argument, Option

from nextscale.infra.errors import ConfigError, ConfirmationError

if TYPE_CHECKING:
    from nextscale.pipelines.recipes.recipe import Recipe

T = TypeVar("T")
NOTHING_KEPT = 3  # the exit status of a run without documents
TOKENIZER_HELP = "a name, MODULE:CLASS, '{use: var, weights: PATH}' or a trained .safetensors file"


def argument(help_: str, metavar: str | None = None) -> Any:
    return Argument(help=help_, metavar=metavar, show_default=False)


def option(help_: str, *names: str, metavar: str | None = None) -> Any:
    """Return an option. A flag needs its name, or it would also have a form with ``--no-``."""
    return Option(*names, help=help_, metavar=metavar)


def output(help_: str) -> Any:
    return option(help_, "--output", "-o", metavar="PATH")


RecipeFile = Annotated[
    str, argument("a YAML file or a built-in name (default: the only recipe in this folder)")
]
Overrides = Annotated[
    list[str] | None, argument("changes, such as documents.level=512", "KEY=VALUE")
]
Workspace = Annotated[
    str | None,
    option("a folder or an s3:// prefix, instead of a recipe", "--workspace", "-w", metavar="PATH"),
]
Ray = Annotated[str | None, option("join a Ray cluster: auto or host:port", metavar="ADDRESS")]
NumCpus = Annotated[int | None, option("CPUs to use on this machine (default: all)")]
Yes = Annotated[bool, option("do not ask before results are replaced or computed again", "--yes")]
AllowEmpty = Annotated[
    bool, option("exit with status 0 instead of 3 if no sample is kept", "--allow-empty")
]
DryRun = Annotated[bool, option("only show what would be removed", "--dry-run")]


def load(recipe: str, overrides: Sequence[str] | None) -> "Recipe":
    from nextscale.pipelines.recipes.load import load_recipe

    return load_recipe(recipe, overrides or ())


def numbers(text: str, type_: Callable[[str], T], name: str) -> tuple[T, ...]:
    """Return the numbers that commas separate in the option ``name``. Raises ConfigError."""
    try:
        values = tuple(map(type_, text.split(",")))
    except ValueError:
        raise ConfigError(f"{name} is {text}: use numbers with commas, such as 1,2") from None
    if any(float(word) < 0 for word in text.split(",")):
        raise ConfigError(f"{name} is {text}: use at least 0")
    return values


def run_confirmed(command: Callable[[bool], T], yes: bool) -> T:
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
        if input(f"{error.problem}. Continue? [y/N] ").strip().lower() not in ("y", "yes"):
            raise ConfigError("stopped: nothing was changed") from None
        return command(True)


def exit_status(recipe: "Recipe", allow_empty: bool) -> int:
    """Return the exit status of a command that has updated the documents."""
    from nextscale.pipelines.phases.summary.rejections import count_kept

    return 0 if allow_empty or count_kept(recipe) else NOTHING_KEPT


def print_lines(lines: Iterable[object]) -> None:
    for line in lines:
        print(line, flush=True)


def print_next(command: str, *arguments: object, overrides: Sequence[str] | None = None) -> None:
    """Name the command that usually follows, on stderr, because programs may read the results."""
    words = [*command.split(), *map(str, arguments), *(overrides or ())]
    sys.stdout.flush()
    print(f"Next: nextscale {shlex.join(words)}", file=sys.stderr)
