"""The recipes that come with the project."""

from pathlib import Path

BUILT_IN = Path(__file__).parent
RECIPE_SUFFIXES = (".yaml", ".yml")
# The paper's recipes for images and videos are stored beside their DAGs.
PAPER_IMAGES = BUILT_IN.parents[1] / "images.yaml"
PAPER_VIDEOS = BUILT_IN.parents[1] / "videos.yaml"
# The folder of an optional feature has its own `built_in`. All recipes share one set of names.
_FILES = {path.stem: path for path in BUILT_IN.parents[1].glob("*/built_in/*.yaml")}
_FILES |= {"photos": PAPER_IMAGES, "clips": PAPER_VIDEOS}
_STORED_AT = {BUILT_IN / f"{name}.yaml": path for name, path in _FILES.items()}


def built_in_recipes() -> dict[str, Path]:
    """Return the file of each built-in recipe, by the recipe's name."""
    return {path.stem: _STORED_AT[path] for path in sorted(_STORED_AT)}


def is_recipe(name: str) -> bool:
    """Return whether a name refers to a YAML file, or to a built-in recipe that no path shadows.

    It may end with a tag.
    """
    return _names_recipe(split_tag(name)[0])


def split_tag(name: str) -> tuple[str, str | None]:
    """Split ``photos.yaml@v1`` into the recipe and the tag. Other names have no tag."""
    recipe, _, tag = name.rpartition("@")
    return (recipe, tag) if "/" not in tag and _names_recipe(recipe) else (name, None)


def _names_recipe(name: str) -> bool:
    is_built_in = name in built_in_recipes()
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
    if folder.name == BUILT_IN.name and folder.parent.parent == BUILT_IN.parents[1]:
        candidates = [Path(name), BUILT_IN / name]
    candidates.append(BUILT_IN / f"{name}.yaml")

    for candidate in candidates:
        path = _STORED_AT.get(candidate, candidate)
        if path.exists() and not path.is_dir():
            return path
    return Path(name)
