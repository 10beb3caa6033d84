"""The recipes that come with the project."""

from pathlib import Path

BUILT_IN = Path(__file__).parent


def recipe_path(name: str | Path, folder: Path = Path()) -> Path:
    """Return the file in ``folder``, the path itself, or a built-in recipe: ``demo`` is demo.yaml.

    ``folder`` is that of a recipe which names this one. For a built-in recipe, a user's copy in the
    current folder has precedence.
    """
    given = (Path(name), folder / name) if folder == BUILT_IN else (folder / name, Path(name))
    paths = *given, BUILT_IN / f"{name}.yaml"
    return next((path for path in paths if path.exists() and not path.is_dir()), Path(name))
