"""The recipes that come with the project."""

from pathlib import Path

BUILT_IN = Path(__file__).parent
RECIPE_SUFFIXES = (".yaml", ".yml")


def is_recipe(name: str) -> bool:
    """Return whether a name refers to a YAML file, or to a built-in recipe that no path shadows."""
    is_built_in = name.isidentifier() and (BUILT_IN / f"{name}.yaml").exists()
    return name.endswith(RECIPE_SUFFIXES) or (is_built_in and not Path(name).exists())


def recipe_path(name: str | Path, folder: Path = Path()) -> Path:
    """Resolve a recipe's name to a file, or return the name as a path if no such file exists.

    The search order is ``folder``, the current folder, and then the built-in recipes.

    Args:
        name: A path, or the name of a built-in recipe such as ``demo``.
        folder: The folder of the recipe that refers to ``name``. If that recipe is built in, a
            user's copy in the current folder takes precedence.
    """
    candidates = [folder / name, Path(name)]
    if folder == BUILT_IN:
        candidates.reverse()
    candidates.append(BUILT_IN / f"{name}.yaml")

    for path in candidates:
        if path.exists() and not path.is_dir():
            return path
    return Path(name)
