"""The recipes that come with the project."""

from pathlib import Path

BUILT_IN = Path(__file__).parent
RECIPE_SUFFIXES = (".yaml", ".yml")


def is_recipe(name: str) -> bool:
    """Return whether a name is that of a YAML file, or of a built-in recipe and not of a folder."""
    is_built_in = name.isidentifier() and (BUILT_IN / f"{name}.yaml").exists()
    return name.endswith(RECIPE_SUFFIXES) or (is_built_in and not Path(name).exists())


def recipe_path(name: str | Path, folder: Path = Path()) -> Path:
    """Return the file in ``folder``, the path itself, or a built-in recipe: ``demo`` is demo.yaml.

    ``folder`` is that of a recipe which names this one. For a built-in recipe, a user's copy in the
    current folder has precedence.
    """
    given = (Path(name), folder / name) if folder == BUILT_IN else (folder / name, Path(name))
    paths = *given, BUILT_IN / f"{name}.yaml"
    return next((path for path in paths if path.exists() and not path.is_dir()), Path(name))
