"""OpenCV, imported when it is first used.

Recipes import all operators, but commands that only read tables work without OpenCV.
"""

import importlib
from types import ModuleType
from typing import TYPE_CHECKING, Any


class LazyModule(ModuleType):
    """Imports the module of its name at the first access to an attribute."""

    def __getattr__(self, name: str) -> Any:
        module = importlib.import_module(self.__name__)
        vars(self).update(vars(module))  # so that later accesses are as fast as usual
        return getattr(module, name)

    def __reduce__(self) -> tuple[Any, tuple[str]]:
        return importlib.import_module, (self.__name__,)  # for operators that Ray sends to workers


if TYPE_CHECKING:
    import cv2
else:
    cv2 = LazyModule("cv2")

__all__ = ["cv2"]
