"""The errors that users can solve. Their messages have one line, with the cause and the fix.

Any other exception is a bug. Bad samples do not raise, but become failed rows.
"""

from collections.abc import Iterator
from contextlib import contextmanager

LOST_CLUSTER = (
    "the head of the Ray cluster or Ray on this node has ended: start it again, and run the same "
    "command to resume"
)


class NextscaleError(Exception):
    """The base class of all errors that users can solve."""


class ConfigError(NextscaleError, ValueError):
    """A mistake in a recipe or an argument, or a run that cannot continue with its settings."""


class WrongValueError(ConfigError):
    """A value in a recipe does not have the type of its field."""

    def __init__(self, message: str, value: object) -> None:
        super().__init__(message, value)
        self.value = value

    def __str__(self) -> str:
        return str(self.args[0])


class RefusalError(ConfigError):
    """A run needs a consent. It leaves the tables as readers saw them before (see `undo`)."""


class ConfirmationError(RefusalError):
    """A command needs confirmation to pay for results again or to replace them."""

    @property
    def problem(self) -> str:
        """What would happen. The command line and the Python API each add how to confirm it."""
        return str(self.args[0])

    @property
    def other_fix(self) -> str:
        """Advice on how to keep the results instead, from the error's optional second argument."""
        return str(self.args[1]) if len(self.args) > 1 else "undo the change"

    def __str__(self) -> str:
        return f"{self.problem}. Pass yes=True to do so, or {self.other_fix}"


class PluginError(NextscaleError, RuntimeError):
    """A mistake in your own operator, source or reward. The message names that code."""


class PackError(NextscaleError, ValueError):
    """Packs are damaged or incomplete."""


class StorageError(NextscaleError, OSError):
    """A disk or an object store has failed."""


class StoreUnavailableError(StorageError, ConnectionError):
    """An object store does not answer, or refuses all files. This is never the fault of a row."""


class ServerUnavailableError(NextscaleError, ConnectionError):
    """The server of a model does not answer. This is never the fault of a row."""


class FailedRowsError(RefusalError):
    """More new rows or answers have failed than `max_failed` allows. They are not stored."""


class LeaseLostError(StorageError):
    """This run has lost its lock, because it was unresponsive for so long that it seemed dead."""


class WorkspaceBusyError(NextscaleError):
    """Files cannot be deleted, because a run uses the workspace."""


class MissingExtraError(NextscaleError, ImportError):
    """A package is not installed. The message names the extra that contains it."""


class WorkerError(NextscaleError, RuntimeError):
    """The workers of a phase keep crashing, or their cluster is lost."""


@contextmanager
def prefix_errors(place: str) -> Iterator[None]:
    """Start the message of a ConfigError in the block with ``place``. The error keeps its type."""
    try:
        yield
    except ConfigError as error:
        message, *details = error.args
        error.args = (f"{place}: {message}", *details)
        raise
