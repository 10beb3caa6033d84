"""The recipes that come with the project."""

from pathlib import Path


def recipe_path(name: str | Path) -> Path:
    """Return the path itself, or that of a built-in recipe: ``demo`` is demo.yaml."""
    path = Path(name)
    built_in = Path(__file__).parent / f"{name}.yaml"
    return built_in if not path.exists() and built_in.exists() else path
