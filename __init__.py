"""The open data system for next-scale-prediction models.

From a folder of images to a dataset for any trainer::

    dataset = nextscale.init("images", "my/photos")  # later: nextscale.open("images.yaml")
    dataset.curate()
    dataset.show(where="status = 'rejected'")
    dataset.export("webdataset")

Each public name is imported when it is first used, so that reading packs does not need DuckDB, and
queries do not need Ray. Imports do not change the settings of your program.
"""

import lazy_loader

__version__ = "0.1.0"

_import_name, __dir__, _names = lazy_loader.attach_stub(__name__, __file__)  # from __init__.pyi
__all__ = [name for name in _names if name != "open"]  # `import *` must not hide the built-in


def __getattr__(name: str) -> object:
    from nextscale.infra.user_errors import explain_errors

    with explain_errors():  # names the extra of a missing package
        return _import_name(name)
