"""OpenCV, imported when it is first used.

Recipes import all operators, but commands that only read tables work without OpenCV.
"""

import importlib
from types import ModuleType
from typing import TYPE_CHECKING, Any


class LazyModule(ModuleType):
    """A stand-in that imports the real module when one of its attributes is first accessed."""

    def __getattr__(self, name: str) -> Any:
        module = importlib.import_module(self.__name__)
        vars(self).update(vars(module))  # Later accesses then bypass this method.
        return getattr(module, name)

    def __reduce__(self) -> tuple[Any, tuple[str]]:
        # Ray pickles the module together with the operators that it sends to workers.
        return importlib.import_module, (self.__name__,)


if TYPE_CHECKING:
    import cv2
else:
    cv2 = LazyModule("cv2")

__all__ = ["cv2"]
