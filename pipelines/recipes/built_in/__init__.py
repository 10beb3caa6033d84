"""The recipes that come with the project."""

from pathlib import Path


def recipe_path(name: str | Path, folder: Path = Path()) -> Path:
    """Return the file in ``folder``, the path itself, or a built-in recipe: ``demo`` is demo.yaml.

    ``folder`` is that of a recipe which names this one.
    """
    paths = folder / name, Path(name), Path(__file__).parent / f"{name}.yaml"
    return next((path for path in paths if path.exists() and not path.is_dir()), Path(name))
