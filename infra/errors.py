"""The errors that users can solve. Their messages have one line, with the cause and the fix.

Any other exception is a bug. Bad samples do not raise, but become failed rows.
"""


class NextscaleError(Exception):
    """The base class of all errors that users can solve."""


class ConfigError(NextscaleError, ValueError):
    """A mistake in a recipe or an argument, or a run that cannot continue with its settings."""


class ConfirmationError(ConfigError):
    """A run would discard expensive results. Nothing was changed."""


class PluginError(NextscaleError, RuntimeError):
    """A mistake in your own operator, source or reward. The message names that code."""


class PackError(NextscaleError, ValueError):
    """Packs are damaged or incomplete."""


class StorageError(NextscaleError, OSError):
    """A disk or an object store has failed, or another process uses the workspace."""


class MissingExtraError(NextscaleError, ImportError):
    """A package is not installed. The message names the extra that contains it."""


class WorkerError(NextscaleError, RuntimeError):
    """The workers of a phase keep crashing."""
