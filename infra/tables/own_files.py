"""Recognise the files that nextscale has written, because only these may be deleted or changed.

A workspace may be the folder of a project, in which ``videos/cats`` or ``media`` also contain files
of the user. The names of our files contain a hash, or start with an underscore.
"""

import re

from nextscale.infra.store.storage import TEMPORARY

_NAMES = (
    r"_(table|index)\.json",
    r"_(files|pairs|settings|units|versions|without_media)/.+",
    r"v-[0-9a-f]{12}/.+",  # a version of packs
    r"[^/]+-[0-9a-f]{12}\.(parquet|rows)",  # a part
    r"(all|new)-[0-9a-f]{32}\.parquet",  # answers of a model
    r"[0-9a-f]{32}\.bin",  # downloaded images
    r"[0-9a-f]{12}\.faiss",
    rf"[^/]+{TEMPORARY.pattern}",
)
_OWN = re.compile(rf"/({'|'.join(_NAMES)})$")


def is_own_file(path: str) -> bool:
    """Return whether a file in a table, ``media``, ``responses`` or ``indexes`` is ours."""
    return _OWN.search(path) is not None
