"""Print the messages of a command, so that the commands which they propose can be run as they are.

A message is written far from the command line, and proposes a command without a recipe:
"run `nextscale curate` first". Such a command would read the only recipe of the current folder.
If the user has named another one or has overridden values, `complete_commands` inserts them.
A message about any other recipe must name it.
"""

import re
import shlex
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple, TextIO

from nextscale.infra.errors import NextscaleError
from nextscale.infra.plain_text import for_terminal

_FOR_ONE_COMMAND = ("max_lost=", "pack.mode=rebuild", "pack.outdated=remove")
_READS_TAGS = ("stats", "report", "explore", "export", "packs verify", "packs inspect")
_ONLY_FOR_DATASETS = ("curate", "run", "explore", "workspace retry", "workspace compact")
_WITHOUT_OVERRIDES = ("workspace gc", "packs verify", "packs inspect")  # They take `workspace=`.
_COMMANDS = (*_READS_TAGS, *_ONLY_FOR_DATASETS, *_WITHOUT_OVERRIDES, "pack", "status", "estimate")


class Subject(NamedTuple):
    """The recipe that messages are about, as the user has named it."""

    recipe: str
    overrides: Sequence[str] = ()
    tag: str | None = None
    datasets: Mapping[str, str] | None = None  # For a mixture, the recipe of each dataset.


# This is not a context variable, because the threads of a run or of a server also need it.
_subjects: list[Subject | None] = [None]


@contextmanager
def messages_about(subject: Subject | None) -> Iterator[None]:
    """Complete the proposed commands in the block's messages, pages and errors."""
    _subjects.append(subject)
    try:
        yield
    except NextscaleError as error:
        error.args = tuple(complete_commands(a) if isinstance(a, str) else a for a in error.args)
        raise
    finally:
        _subjects.pop()


def lasting_overrides(overrides: Sequence[str]) -> list[str]:
    """Return the overrides that a later command needs too. Consent to a loss is not repeated."""
    return [override for override in overrides if not override.startswith(_FOR_ONE_COMMAND)]


def propose(command: str, options: str = "") -> str:
    """Return the command line that runs a command, such as "packs verify", on the `Subject`."""
    subject = _subjects[-1]
    words = []
    if subject and (subject.datasets is None or command not in _ONLY_FOR_DATASETS):
        has_tag = subject.tag and command in _READS_TAGS
        words.append(f"{subject.recipe}@{subject.tag}" if has_tag else subject.recipe)
        overrides = lasting_overrides(subject.overrides)
        words += _only_workspace(overrides) if command in _WITHOUT_OVERRIDES else overrides
    return " ".join(filter(None, ("nextscale", command, shlex.join(words), options.strip())))


def complete_commands(message: str) -> str:
    """Return a message whose proposed commands name the current `Subject`."""
    subject = _subjects[-1]
    if subject is None:
        return message
    # A message may know the recipe's name, but not its overrides.
    commands = rf"({'|'.join(_COMMANDS)})(?: {re.escape(subject.recipe)}(?:@\w+)?)?"
    # Without RECIPE, `nextscale forget` only names the origin of a removal.
    proposal = rf"`nextscale (?:{commands}|(forget) RECIPE)( --[^`]*)?`"
    return re.sub(proposal, lambda m: f"`{propose(m[1] or m[2], m[3] or '')}`", message)


def complete_for_dataset(dataset: str, messages: Sequence[str]) -> list[str]:
    """If the `Subject` is a mixture, name the recipe of one of its datasets in these messages."""
    subject = _subjects[-1]
    if subject is None or subject.datasets is None or dataset not in subject.datasets:
        return list(messages)
    with messages_about(Subject(subject.datasets[dataset], _only_workspace(subject.overrides))):
        return [complete_commands(message) for message in messages]


def _only_workspace(overrides: Sequence[str]) -> list[str]:
    return [override for override in overrides if override.startswith("workspace=")]


def echo(message: object = "", file: TextIO | None = None) -> None:
    """Print a message with complete commands, and without control characters."""
    print(for_terminal(complete_commands(str(message))), file=file or sys.stdout, flush=True)
