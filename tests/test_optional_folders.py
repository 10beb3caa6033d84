"""The core runs without the optional folders, and one more folder adds a modality.

Each test changes a copy of the product, and runs it in another process.
"""

import hashlib
import os
import shutil
import subprocess
import sys
from contextlib import chdir

import pytest
import yaml

import nextscale
from tests.pipelines.modality_files import MODALITIES, write_recipe
from tests.source_modules import FEATURES, MAY_IMPORT, ROOT

pytestmark = pytest.mark.integration

# The project that each feature needs for a run. The core runs the projects "image" and "video".
PROJECTS = {
    "texts": "text",
    "web": "web",
    "conversations": "conversation",
    "edits": "pair",
    "mixtures": "mixture",
}
# An editable installation would find the deleted folders in the clone.
START = """
import sys
sys.meta_path[:] = [finder for finder in sys.meta_path if "__editable__" not in repr(finder)]
from contextlib import chdir
import nextscale
"""
END = """
names = [name for name in sys.modules if name.partition(".")[0] == "nextscale"]
files = [sys.modules[name].__file__ for name in names]
assert all(file.startswith(sys.argv[1]) for file in files), files
"""
PACK_WITHOUT_TOOLS = """
for project in sys.argv[2:]:
    with chdir(project):
        nextscale.run("d.yaml", "pack", num_cpus=1)
"""
PACK = """
from nextscale.tools.commands.cli import main
for project in sys.argv[2:]:
    with chdir(project):
        recipe = "mixture.yaml" if project == "mixture" else "d.yaml"
        assert main(["pack", recipe, "--num-cpus", "1"]) == 0
"""


def copy_product(folder, without=()):
    """Copy the installed packages, delete some of their folders, and return the copy."""
    copy = folder / "nextscale"
    for package in MAY_IMPORT:
        shutil.copytree(ROOT / package, copy / package)
    for name in ("__init__.py", "__init__.pyi"):
        shutil.copy(ROOT / name, copy)
    for name in without:
        shutil.rmtree(copy / name)
    return copy


def run_copy(copy, code, folder, *arguments):
    """Run code with a copy of the product, and return its output."""
    process = subprocess.run(
        [sys.executable, "-c", START + code + END, str(copy), *arguments],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(copy.parent)},
        capture_output=True,
        text=True,
    )
    assert process.returncode == 0, process.stdout + process.stderr
    return process.stdout


def pack(copy, code, folder, projects):
    """Pack projects from their sources, and return the hashes of each project's shards."""
    run_copy(copy, code, folder, *projects)
    shards = {}
    for project in projects:
        workspace = folder / project / "workspace"
        paths = sorted(workspace.glob("packs/**/*.tar"))
        assert paths
        shards[project] = [hashlib.sha256(path.read_bytes()).hexdigest() for path in paths]
        shutil.rmtree(workspace)
    return shards


@pytest.fixture(scope="module")
def projects(tmp_path_factory):
    """A folder with a small project for each modality, and a mixture of images."""
    folder = tmp_path_factory.mktemp("projects")
    for modality, (add_file, *_) in MODALITIES.items():
        (folder / modality / "data").mkdir(parents=True)
        with chdir(folder / modality):
            add_file("a", None)
            write_recipe(modality)

    shutil.copytree(folder / "image", folder / "mixture")
    mixture = {"kind": "mixture", "name": "m", "workspace": "workspace"}
    mixture["components"] = [{"name": "images", "recipe": "d.yaml", "share": 1}]
    (folder / "mixture/mixture.yaml").write_text(yaml.safe_dump(mixture))
    return folder


@pytest.fixture(scope="module")
def expected_shards(projects, tmp_path_factory):
    """The shards that the whole product writes."""
    copy = copy_product(tmp_path_factory.mktemp("whole"))
    return pack(copy, PACK, projects, ["image", "video", *PROJECTS.values()])


@pytest.mark.promise
def test_the_core_alone_packs_images_and_clips_into_the_same_shards(
    projects, expected_shards, tmp_path
):
    copy = copy_product(tmp_path, ["tools", "lab", *(f"pipelines/{name}" for name in FEATURES)])
    shards = pack(copy, PACK_WITHOUT_TOOLS, projects, ["image", "video"])
    assert shards == {project: expected_shards[project] for project in ("image", "video")}


@pytest.mark.parametrize("feature", FEATURES)
def test_a_feature_can_be_deleted_with_only_those_that_need_it(
    feature, projects, expected_shards, tmp_path
):
    deleted = {feature, *(name for name, needed in FEATURES.items() if feature in needed)}
    copy = copy_product(tmp_path, [f"pipelines/{name}" for name in deleted])
    remaining = ["image", "video", *(PROJECTS[name] for name in FEATURES if name not in deleted)]
    shards = pack(copy, PACK, projects, remaining)
    assert shards == {project: expected_shards[project] for project in remaining}


ADD_PROGRAMS = """
from nextscale.tools.commands.cli import main
assert main(["init", "programs", "code", "-o", "programs.yaml"]) == 0
assert main(["pack", "programs.yaml", "--num-cpus", "1"]) == 0
assert main(["report", "programs.yaml", "-o", "report.html"]) == 0
"""


def test_a_new_modality_is_one_folder_and_changes_no_other_file(tmp_path):
    copy = copy_product(tmp_path / "product", without=["lab"])
    shutil.copytree(ROOT / "examples/programs", copy / "pipelines/programs")
    kept = {"add.py": "def add(a, b):\n    return a + b", "main.c": "int main() { return 0; }"}
    others = {"twin.py": kept["add.py"], "stub.py": "pass", "logo.png": "not read"}
    (tmp_path / "code").mkdir()
    for name, content in (kept | others).items():
        (tmp_path / "code" / name).write_text(content)
    (tmp_path / "code/latin.c").write_text("/* café */ int other() { return 1; }", "latin-1")

    run_copy(copy, ADD_PROGRAMS, tmp_path)

    recipe = yaml.safe_load((tmp_path / "programs.yaml").read_text())
    with nextscale.connect(str(tmp_path / recipe["workspace"])) as connection:
        packed = "SELECT segments[1].text FROM documents SEMI JOIN pack_plan USING (doc_id)"
        texts = connection.sql(packed).fetchall()
    assert sorted(text for (text,) in texts) == sorted(kept.values())
    assert "Source code" in (tmp_path / "report.html").read_text()
