"""Read the public files that labels name by repository, commit and path."""

import subprocess
from dataclasses import dataclass, replace
from pathlib import Path

from nextscale.infra.errors import ConfigError


@dataclass(frozen=True)
class PublicFile:
    """A file or folder in a commit of a git clone. Methods raise ConfigError if it is missing."""

    checkouts: Path
    repository: str  # OWNER/NAME on GitHub.
    commit: str
    path: str

    def read(self) -> bytes:
        """Return the file's content, whichever commit is checked out."""
        return self._git("cat-file", "blob")

    def children(self) -> list["PublicFile"]:
        """Return the files of a folder, sorted by name."""
        names = self._git("ls-tree", "--name-only").decode().splitlines()
        return [replace(self, path=f"{self.path}/{name}") for name in sorted(names)]

    def _git(self, *arguments: str) -> bytes:
        clone = self.checkouts / self.repository
        name = f"{self.commit}:{self.path}"
        command = ["git", "-C", str(clone), *arguments, name]
        process = subprocess.run(command, capture_output=True, check=False)
        if process.returncode:
            raise ConfigError(
                f"{clone} does not contain {name}: clone {self.repository} there, with all branches"
            )
        return process.stdout
