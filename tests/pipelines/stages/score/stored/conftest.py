import pytest

from tests.pipelines.saved_projects import build_project, restore_project
from tests.scenes import add_shapes, curate_scenes


@pytest.fixture(autouse=True)
def own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="session")
def shapes_project(tmp_path_factory):
    with build_project(tmp_path_factory) as folder:
        add_shapes(range(50))
        recipe = curate_scenes()
    return folder, recipe


@pytest.fixture
def curated_shapes(shapes_project, own_folder, monkeypatch):
    """Enter a project with 50 curated shapes in two parts, and return its recipe."""
    folder, recipe = shapes_project
    restore_project(folder, monkeypatch)
    return recipe
