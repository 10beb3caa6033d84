"""The open data system for next-scale-prediction models.

From a folder of images to a dataset for any trainer::

    dataset = nextscale.init("images", "my/photos")  # later: nextscale.open("images.yaml")
    dataset.curate()
    dataset.show(where="status = 'rejected'")
    dataset.export("webdataset")

Each public name is imported when it is first used, so that reading packs does not need DuckDB, and
queries do not need Ray. Imports do not change the settings of your program.
"""

import os

import lazy_loader

__version__ = "0.5.0"

# After `make setup`, Python finds the package through a link in .venv that editors need.
# Tracebacks, messages and Ray's upload of the code should use the real folder.
__path__ = [os.path.realpath(os.path.dirname(__file__))]

# The public names are listed in __init__.pyi. `import *` must not hide the built-in `open`.
_import_name, __dir__, _names = lazy_loader.attach_stub(__name__, __file__)
__all__ = [name for name in _names if name != "open"]


def __getattr__(name: str) -> object:
    from nextscale.infra.installation import reject_windows

    reject_windows()
    from nextscale.infra.user_errors import explain_errors

    with explain_errors():  # If a package is missing, the error names the extra to install.
        return _import_name(name)
