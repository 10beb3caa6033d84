"""Let several tests start from one project, whose workspace and exports contain absolute paths."""

import shutil
from pathlib import Path


class SavedFolder:
    """A copy of a folder, which can be restored at its original path."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.copy = shutil.copytree(folder, folder.with_name(f"{folder.name}-saved"), symlinks=True)

    def restore(self) -> Path:
        """Undo all changes since the copy, and return the folder."""
        shutil.rmtree(self.folder)
        return shutil.copytree(self.copy, self.folder, symlinks=True)
