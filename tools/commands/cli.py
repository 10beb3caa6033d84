"""The command line: ``nextscale COMMAND``.

Commands import the library when they run, so that ``--help`` is fast and does not need any extra.
"""

import atexit
import gc
import logging
import pkgutil
import re
import shlex
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from difflib import get_close_matches
from functools import cache
from importlib.util import find_spec
from itertools import takewhile
from typing import Annotated, Any, cast

import typer
from typer.core import TyperCommand, TyperGroup

from nextscale import __version__
from nextscale.infra.errors import ConfigError, NextscaleError
from nextscale.infra.installation import reject_windows
from nextscale.infra.messages import echo, messages_about
from nextscale.infra.standard_streams import tolerate_closed_streams
from nextscale.infra.telemetry import without_telemetry
from nextscale.infra.training.launcher import is_first_rank
from nextscale.infra.waiting import announce_if_slow
from nextscale.tools.commands import build, edits, look, model, packs, workspace
from nextscale.tools.commands.extras import require_for_command
from nextscale.tools.commands.recipe_argument import (
    default_recipe,
    find_subject,
    reject_folder,
    respell_workspace,
)

Commands = tuple[Callable[..., int | None], ...]
SECTIONS: dict[str, Commands] = {
    "Build a dataset": build.COMMANDS,
    "Look at the result": look.COMMANDS,
    "Others": (workspace.forget,),
}
GROUPS = {"workspace": workspace, "packs": packs, "model": model, "edits": edits}
# These commands may run until they are stopped, so a long duration needs no notice.
ENDLESS = ("explore", "model serve-rewards", "status")
# This maps the name of a section or group to its further commands.
LAB_COMMANDS = "nextscale.lab.commands:COMMANDS"
# Suggestions for command names that users may guess. Subcommands are suggested without an entry.
OTHER_NAMES = {
    "schema": "init --schema",
    "tokenize": "run --until tokenize",
    "mix": "pack",
    "verify": "packs verify",
    "export-dataset": "export",
    "inspect-codes": "report --codes",
    "train-tokenizer": "train",
    "train-diffusion": "train",
    "reinforce": "train",
    "score-edits": "edits score",
}


def _skip_last_collection() -> None:
    """Keep Python from scanning all modules before it exits."""
    if "triton" not in sys.modules:  # Triton 3.9 would list its objects as leaks, in 25 lines.
        gc.freeze()


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command, and return its exit status. A user's mistake prints one line and gives 2."""
    if argv is None:  # The process exists only for this command.
        atexit.register(_skip_last_collection)
        tolerate_closed_streams()
    arguments = list(sys.argv[1:] if argv is None else argv)
    root = create_commands()
    # Error messages start with the command's name, which has up to two words.
    words = takewhile(lambda word: not word.startswith("-"), arguments[:2])
    name = " ".join(["nextscale", *_command_words(root, list(words))])
    show_messages()
    try:
        reject_windows()
        # `root.main` would handle interrupts and closed pipes in its own way.
        with (
            without_telemetry,
            _interrupt_at_sigterm(),
            root.make_context("nextscale", arguments) as ctx,
        ):
            return root.invoke(ctx) or 0
    except typer.Exit as stop:  # The help or the version has been printed.
        return stop.exit_code
    except typer.TyperException as error:
        echo(f"{name}: {_usage_message(error, name)}", file=sys.stderr)
        return 2
    except NextscaleError as error:
        echo(f"{name}: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt as interrupt:
        cause = "".join(interrupt.args)
        echo(f"\ninterrupted{cause}: run the same command again to resume", file=sys.stderr)
        return 130


@cache
def create_commands() -> TyperGroup:
    """Return the tree of all commands."""
    app = typer.Typer(
        cls=Group,
        help="Curate images, videos and texts for any trainer, pack them as visual codes, and "
        "train next-scale-prediction models.",
        epilog="Start with `nextscale init images FOLDER`. Each command has a --help.",
        add_completion=False,
        rich_markup_mode=None,
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    )
    app.callback()(_options)
    has_lab = find_spec("nextscale.lab") is not None
    lab_commands: dict[str, Commands] = pkgutil.resolve_name(LAB_COMMANDS) if has_lab else {}
    for title, commands in SECTIONS.items():
        for command in (*commands, *lab_commands.get(title, ())):
            app.command(cls=Command, rich_help_panel=title)(command)
    for name, module in GROUPS.items():
        group = typer.Typer(cls=Group, help=module.HELP)
        for command in (*module.COMMANDS, *lab_commands.get(name, ())):
            group.command(cls=Command)(command)
        app.add_typer(group, name=name, rich_help_panel="Groups of commands")
    return cast(TyperGroup, typer.main.get_command(app))


def _print_version(is_set: bool) -> None:
    """Handle ``--version``: print the version, and exit."""
    if is_set:
        echo(__version__)
        raise typer.Exit


def _options(
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, help="Show the version and exit.")
    ] = False,
) -> None:
    """Declare the options that come before any command. Their callbacks do the work."""


class Group(TyperGroup):
    """A command group that lists its commands in sections, and suggests fixes for typos."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments, and show the help if there are none."""
        return super().parse_args(ctx, args or ["--help"])

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the list of commands for ``--help``, under the titles of their sections."""
        sections: dict[str, list[tuple[str, str]]] = {}
        for name, command in self.commands.items():
            title = getattr(command, "rich_help_panel", None) or "Commands"
            sections.setdefault(title, []).append((f"{name:<9}", command.get_short_help_str(80)))
        for title, rows in sections.items():
            with formatter.section(title):
                formatter.write_dl(rows)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Look up a command. For an unknown name, raise ConfigError with the closest match."""
        name, *rest = args
        if name in self.commands:
            return super().resolve_command(ctx, args)

        # This maps each name that the user may have meant to its full command.
        candidates = {command_name: command_name for command_name in self.commands}
        for group_name, group in self.commands.items():
            for subcommand in getattr(group, "commands", ()):
                candidates.setdefault(subcommand, f"{group_name} {subcommand}")
        # At the top level, also match names that users may guess, such as `schema`.
        if ctx.parent is None:
            candidates |= OTHER_NAMES

        matches = get_close_matches(name, candidates, n=1)
        if matches:
            suggestion = f"{ctx.command_path} {candidates[matches[0]]}"
            line = shlex.join(suggestion.split() + rest)
            raise ConfigError(f"`{name}` is not a command: did you mean `{line}`?")
        raise ConfigError(f"`{name}` is not a command: choose one of {', '.join(self.commands)}")


class Command(TyperCommand):
    """A command that fills in an omitted recipe, and runs the checks that all commands share."""

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the words of the usage line, with the arguments before the options."""
        return [name for name, _ in self.describe(ctx, "argument")] + ["[OPTIONS]"]

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the sections "Arguments" and "Options" for ``--help``."""
        for kind in ("argument", "option"):
            with formatter.section(f"{kind.capitalize()}s"):
                formatter.write_dl(self.describe(ctx, kind))

    def describe(self, ctx: Any, kind: str) -> list[tuple[str, str]]:
        """Return the usage and help text of each parameter of a ``kind``: argument or option."""
        rows = []
        for number, parameter in enumerate(cast(list[Any], self.get_params(ctx))):
            if parameter.param_type_name != kind:
                continue
            if kind == "option":
                usage, help_text = parameter.get_help_record(ctx)
                usage = re.sub(r"<(list\[)?str]?>", "<text>", usage)  # Hide Python's type names.
                rows.append((usage, help_text))
            else:
                name = parameter.metavar or parameter.name.upper()
                if parameter.nargs < 0:  # The argument takes any number of values.
                    name += "..."
                # `parse_args` fills in a leading recipe, although Typer considers it required.
                has_default = not parameter.required or (number == 0 and name == "RECIPE")
                rows.append((f"[{name}]" if has_default else name, parameter.help))
        return rows

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments, after inserting the default recipe if the user has left it out."""
        args = respell_workspace({parameter.name for parameter in self.params}, args)
        # A trial parse, whose first result maps parameter names to their raw values.
        given = self.make_parser(ctx).parse_args(list(args))[0]
        if not given.get("help"):
            args = [*default_recipe(self, ctx.command_path, given, args), *args]
            self._check_choices(ctx.command_path, given, args)
        return super().parse_args(ctx, args)

    def _check_choices(self, name: str, given: dict[str, Any], args: list[str]) -> None:
        """Raise ConfigError if an option has an invalid choice, and suggest a correction."""
        for parameter in cast(list[Any], self.params):
            value = given.get(parameter.name)
            choices = parameter.type_descriptor.choices
            if value is None or not choices or value in choices:
                continue
            problem = f"{parameter.opts[0]} is `{value}`"
            matches = get_close_matches(value, choices, n=1)
            if matches:
                fixed = [matches[0] if word == value else word for word in args]
                raise ConfigError(f"{problem}: did you mean `{name} {shlex.join(fixed)}`?")
            raise ConfigError(f"{problem}: choose one of {', '.join(choices)}")

    def invoke(self, ctx: Any) -> Any:
        """Run the command, after rejecting negative numbers and checking for missing packages."""
        from nextscale.infra.user_errors import explain_errors  # This imports Arrow.

        for option, value in ctx.params.items():
            if isinstance(value, int | float) and value < 0:
                raise ConfigError(f"--{option.replace('_', '-')} is {value}: use at least 0")
        name = ctx.command_path.removeprefix("nextscale ")
        with messages_about(find_subject(ctx.params)), explain_errors():
            reject_folder(name, ctx.params)
            require_for_command(name, ctx.params)
            if name in ENDLESS:
                return super().invoke(ctx)
            with self._announce_if_silent(name):
                return super().invoke(ctx)

    def _announce_if_silent(self, name: str) -> AbstractContextManager[None]:
        """Say what the command does if it is slow, unless it reports its own progress."""
        purpose = self.get_short_help_str(200).rstrip(".")
        num_earlier = _Stderr.num_lines
        return announce_if_slow(
            f"`{name}` is running: {purpose[:1].lower()}{purpose[1:]}",
            is_needed=lambda: is_first_rank() and _Stderr.num_lines == num_earlier,
        )


def _command_words(command: Any, words: list[str]) -> Iterator[str]:
    """Yield the first words as long as they name a group or a command."""
    for word in words:
        subcommands = getattr(command, "commands", {})
        command = subcommands.get(word)
        if command is None:
            return
        yield word


def _usage_message(error: typer.TyperException, name: str) -> str:
    """Format a Typer usage error as one line that points to the help of the command ``name``."""
    message = " ".join(error.format_message().split()).rstrip(".")
    return f"{message[0].lower()}{message[1:]}: see `{name} --help`"


class _Stderr(logging.Handler):
    """Prints to the current `sys.stderr`, which a `StreamHandler` would only look up once."""

    num_lines = 0  # The lines that this process has printed.

    def emit(self, record: logging.LogRecord) -> None:
        _Stderr.num_lines += 1
        echo(record.getMessage(), file=sys.stderr)


def show_messages() -> None:
    """Print the progress and the warnings of nextscale to stderr."""
    logger = logging.getLogger("nextscale")
    logger.handlers = [_Stderr()]
    logger.propagate = False
    logger.setLevel(logging.INFO)


@contextmanager
def _interrupt_at_sigterm() -> Iterator[None]:
    """Treat SIGTERM from a job scheduler like Ctrl-C, so that a run releases its leases."""

    def interrupt(*_: object) -> None:
        # A second signal must not abort the cleanup.
        signal.signal(signal.SIGTERM, lambda *_: None)
        raise KeyboardInterrupt(" by SIGTERM, as when a job is cancelled or preempted")

    with ExitStack() as restore:
        with suppress(ValueError):  # Only the main thread can set signal handlers.
            handler = signal.signal(signal.SIGTERM, interrupt)
            restore.callback(signal.signal, signal.SIGTERM, handler or signal.SIG_DFL)
        yield
