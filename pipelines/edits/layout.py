"""Choose the columns of a source of edits, from either its ``format`` or its ``columns``."""

from nextscale.infra.errors import ConfigError
from nextscale.pipelines.edits.columns import PRESETS, PairColumns
from nextscale.pipelines.sources.source import Source


def edit_columns(source: Source) -> PairColumns:
    """Return the column layout of a source.

    Raises:
        ConfigError: If both or neither of the two keys are set, or if ``format`` is unknown.
    """
    if source.columns is not None and source.format is None:
        return source.columns
    if source.format is None or source.columns is not None:
        raise ConfigError(
            f"source `{source.name}`: set either `format` to one of {', '.join(PRESETS)}, or "
            "`columns` to {images: [INPUT, OUTPUT], instruction: TEXT}"
        )
    if source.format not in PRESETS:
        raise ConfigError(f"format is {source.format!r}: choose one of {', '.join(PRESETS)}")
    return PRESETS[source.format]


def has_generated_outputs(source: Source) -> bool:
    """Return whether a source has only the inputs and the instructions of edits."""
    return source.columns is not None and source.columns.generated
