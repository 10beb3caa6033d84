"""Arguments that several commands share."""

import argparse
import sys
from collections.abc import Callable

from nextscale.infra.errors import ConfigError, ConfirmationError


def add_recipe(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("recipe", help="a YAML file, or the name of a built-in recipe (demo)")
    parser.add_argument(
        "overrides", nargs="*", metavar="key=value", help="changes, such as decide.rules=[]"
    )


def add_session(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--ray", metavar="ADDRESS", help="join a Ray cluster: auto or host:port")
    parser.add_argument("--num-cpus", type=int, help="CPUs of a session on this machine")


def add_allow_empty(parser: argparse.ArgumentParser) -> None:
    help_ = "exit with status 0 instead of 3 if no sample is kept"
    parser.add_argument("--allow-empty", action="store_true", help=help_)


def add_yes(parser: argparse.ArgumentParser, action: str) -> None:
    parser.add_argument("--yes", action="store_true", help=f"do not ask before {action}")


def run_confirmed(command: Callable[[bool], object], yes: bool) -> None:
    """Call ``command(yes)``, and again with True if it needs a confirmation that the user gives.

    Raises ConfigError if the user declines, or if the input is not a terminal.
    """
    try:
        command(yes)
    except ConfirmationError as error:
        if not sys.stdin.isatty():
            raise ConfigError(
                f"{error.problem}. Add --yes to do so, or {error.other_fix}"
            ) from None
        if input(f"{error.problem}. Continue? [y/N] ").strip().lower() not in ("y", "yes"):
            raise ConfigError("stopped: nothing was changed") from None
        command(True)


def add_workspace(parser: argparse.ArgumentParser) -> None:
    help_ = "a folder, an s3:// prefix, or your recipe (default: %(default)s)"
    parser.add_argument("-w", "--workspace", default="workspace/demo", help=help_)
