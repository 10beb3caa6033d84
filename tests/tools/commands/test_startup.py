"""Commands that only read tables import few packages."""

import json
import subprocess
import sys
from pathlib import Path

import yaml

from nextscale.pipelines.recipes.recipe import Recipe

CODE = """
import json, sys
from nextscale.tools.commands.cli import main
for arguments in json.loads(sys.argv[1]):
    assert not main(arguments), arguments
    loaded = {"torch", "ray", "cv2", "PIL", "numba"} & sys.modules.keys()
    assert not loaded, (arguments, loaded)
"""


def test_reading_commands_import_few_packages(curated: Recipe, tmp_path: Path) -> None:
    tree = {
        "dataset": curated.dataset,
        "workspace": curated.workspace,
        "sources": [
            {"name": item.name, "kind": item.kind, "path": item.path} for item in curated.sources
        ],
        "tokenize": {},
    }
    path = curated.storage.path("recipe.yaml")
    curated.storage.write("recipe.yaml", yaml.safe_dump(tree).encode())
    (tmp_path / "a.mp4").write_bytes(b"only listed")
    commands = [
        ["--help"],
        ["sql", "SELECT count(*) FROM results", "--workspace", curated.workspace],
        ["stats", path],
        ["status", path],
        [
            "status",
            "demo_clips",
            f"workspace={curated.workspace}",
            f"sources.clips.path={tmp_path}",
        ],
    ]
    # `CODE` runs the commands, and fails if one imports torch, ray, cv2, PIL or numba.
    subprocess.run([sys.executable, "-c", CODE, json.dumps(commands)], check=True)
