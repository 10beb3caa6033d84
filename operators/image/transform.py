"""A user's change of each image, before it is resized for its document or exported."""

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from nextscale.infra.errors import ConfigError, PluginError
from nextscale.infra.image.pixels import DecodeError, Pixels
from nextscale.infra.imported_code import hash_code
from nextscale.infra.networks.memory import is_out_of_memory
from nextscale.infra.networks.named_files import hash_named_files
from nextscale.infra.plugins import load, wrap_error
from nextscale.infra.recipe_paths import resolve_files

FAILED = "transform"
"""The error type of a row for which a transform has raised an exception."""

Change = Callable[[Pixels], Pixels]
"""Returns a changed copy of an image, with the same shape."""


@dataclass(frozen=True)
class Transform:
    """A function that changes an image: ``function(image, **columns, **options)``.

    It receives an upright RGB image without its bars, uint8 [h, w, 3], which may be smaller than
    the file. It may change it in place, and returns an image of the same shape. If it raises an
    exception, the sample fails with the type ``transform``.
    """

    use: str  # The import path of the function, as `module:function`.
    # The columns of the sample or of its scores that the function gets as keyword arguments.
    reads: tuple[str, ...] = ()
    # Further keyword arguments. If one names a file or a folder, new content builds the documents
    # again.
    options: dict[str, Any] = field(default_factory=dict)
    # Increase it when the results change. Without it, any edit of the function's file or its local
    # imports builds the documents again. Only the images that differ are then tokenized again.
    version: int | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "options", resolve_files(self.options))
        if ":" not in self.use or not inspect.isfunction(self.function):
            raise ConfigError(
                f"transform `{self.use}` is not a function: name one as `module:function`, which "
                "takes and returns an image"
            )
        try:
            inspect.signature(self.function).bind(None, **dict.fromkeys(self.reads), **self.options)
        except TypeError as error:
            raise ConfigError(
                f"transform `{self.use}` cannot be called ({error}): after the image, it needs one "
                "parameter for each of `reads` and `options`"
            ) from None

    @property
    def function(self) -> Callable[..., Any]:
        return load(self.use)

    @property
    def identity(self) -> str | None:
        """The hashes of the files in `options`, and of the source unless it has a `version`."""
        source = [hash_code(self.function)] if self.version is None else []
        return " ".join([*source, *hash_named_files(self.options)]) or None

    def apply(self, image: Pixels, row: Mapping[str, Any]) -> Pixels:
        """Return the changed image, given its row's values for `reads`.

        Raises:
            DecodeError: The function has raised an exception.
            PluginError: It has returned something else than an image of the same shape.
        """
        function = self.function
        try:
            result = function(
                image.copy(), **{name: row[name] for name in self.reads}, **self.options
            )
        except Exception as error:
            if is_out_of_memory(error):
                raise
            raise DecodeError(FAILED, str(wrap_error(self.use, error))) from None

        is_array = isinstance(result, np.ndarray)
        if not is_array or (result.shape, result.dtype) != (image.shape, image.dtype):
            found = f"{result.dtype} {result.shape}" if is_array else type(result).__name__
            raise PluginError(
                f"transform {self.use} returned {found} for uint8 {image.shape}: return a NumPy "
                "array of the same shape and type"
            )
        return np.ascontiguousarray(result)


def chain_transforms(transforms: Sequence[Transform], row: Mapping[str, Any]) -> Change | None:
    """Return a function that applies the transforms to a row's image, or None without any."""

    def change(image: Pixels) -> Pixels:
        for transform in transforms:
            image = transform.apply(image, row)
        return image

    return change if transforms else None
