"""Find the modalities in the optional folders of ``pipelines/``, without importing their code.

Such a folder has a file ``modality.py``, and its ``__init__.py`` defines ``REGISTRATION``. The core
names none of these folders, so it also runs after they are deleted.
"""

import importlib
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, kw_only=True)
class Registration:
    """What the core needs to know about a modality before it imports the modality."""

    media: str  # The value of the recipe key `media`.
    modality: str  # The import path of its `Modality`.
    position: int = 100  # Messages and references list the modalities in this order.
    # The kinds of sources that contain this modality by default. A kind may be new.
    default_for: tuple[str, ...] = ()
    columns: str = ""  # The import path of its dataclass for the key `columns` of a source.


def list_registrations() -> list[Registration]:
    """Return the registration of each folder that has a modality."""
    folders = sorted(path.parent.name for path in Path(__file__).parent.glob("*/modality.py"))
    packages = [importlib.import_module(f"{__package__}.{folder}") for folder in folders]
    registrations = [package.REGISTRATION for package in packages]
    return sorted(registrations, key=lambda registration: registration.position)
