"""Write self-contained HTML pages from Jinja2 templates.

Pages show untrusted data. Every value is escaped, and the content security policy of a page blocks
all requests and all scripts, except for the page's own script, which it identifies by its hash.
"""

import base64
import hashlib
import os
from pathlib import Path
from typing import Any

from nextscale.infra.errors import ConfigError
from nextscale.infra.messages import propose
from nextscale.infra.store.storage import Storage
from nextscale.infra.wording import count_of
from nextscale.pipelines.engine.progress import format_duration
from nextscale.tools.pages.templates import TEMPLATES

POLICY = "default-src 'none'; img-src data:; media-src data:; style-src 'unsafe-inline'"
"""The Content-Security-Policy for the ``<meta>`` element of every template."""

# Our pages are recognised by this tag, which page.html has within its first `START_BYTES` bytes.
GENERATOR = b'<meta name="generator" content="nextscale">'
START_BYTES = 256
_JOINERS = "\u200c\u200d"  # Zero-width joiners are not printable, but words and emoji need them.


def render(
    folder: Path, name: str, script: str | None = None, *, connects: bool = False, **values: Any
) -> str:
    """Render a Jinja2 template to HTML, with all values escaped.

    Templates can use the filters ``text(limit)`` (see `clean`), ``count`` (1,234,567),
    ``percent`` (12.3%), ``duration`` (see `format_duration`) and ``command`` (see `propose`).

    Args:
        folder: The folder with the template. It can extend the shared ones, such as page.html.
        name: The template's file name.
        script: A JavaScript file in ``folder``, which the template includes as
            ``<script>{{ script }}</script>``. No other script is allowed to run.
        connects: Whether the script may send requests to the page's own server.
        **values: The template's variables. A missing variable is an error.
    """
    import jinja2
    from markupsafe import Markup

    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader([folder, TEMPLATES]),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters |= {
        "text": clean,
        "count": "{:,}".format,
        "count_of": count_of,
        "percent": "{:.1%}".format,
        "duration": format_duration,
        "command": propose,
    }

    policy = POLICY
    if connects:
        policy += "; connect-src 'self'"
    if script is not None:
        code = (folder / script).read_text(encoding="utf-8")
        digest = base64.b64encode(hashlib.sha256(code.encode()).digest()).decode("ascii")
        policy += f"; script-src 'sha256-{digest}'"
        values["script"] = Markup(code)
    return environment.get_template(name).render(policy=policy, **values)


def report_path(storage: Storage, name: str, page: str = "") -> str:
    """Return the default path of a report, such as ``report-photos.html`` in the workspace.

    ``name`` is that of a dataset or a mixture. ``page`` names a further page, such as "codes".
    """
    suffix = f"-{page}" if page else ""
    tag = f"@{storage.as_of}" if storage.as_of else ""
    return storage.path(f"report-{name}{tag}{suffix}.html")


def check_page(path: str) -> None:
    """Raise ConfigError if a file cannot be written to ``path``. URIs are not checked.

    Call this before long computations whose result is a page.
    """
    if not path:
        raise ConfigError("the path of the output file is empty: set it")
    if "://" in path:
        return
    if os.path.isdir(path) or path.endswith(os.sep):
        raise ConfigError(f"`{path}` is a folder: add the name of a file")

    folder = os.path.dirname(os.path.abspath(path))
    while not os.path.lexists(folder):  # `write_page` creates missing folders.
        folder = os.path.dirname(folder)
    if not os.path.isdir(folder):
        raise ConfigError(f"cannot write `{path}`: `{folder}` is not a folder")
    if not os.access(folder, os.W_OK | os.X_OK):
        raise ConfigError(f"cannot write `{path}`: `{folder}` is read-only: use --output")


def write_page(path: str, page: str) -> str:
    """Write a page atomically to a local path or an ``s3://`` URI, and return the path.

    Raises ConfigError instead of replacing a file that is not one of our pages.
    """
    folder, name = os.path.split(path)
    storage = Storage(folder or ".")
    if storage.is_file(name) and not is_own_page(storage, name):
        raise ConfigError(f"{path} exists, and is not a page of nextscale: move or remove it")
    # File names that are not UTF-8 contain lone surrogates, which cannot be encoded.
    storage.write(name, page.encode("utf-8", "replace"))
    return path


def is_own_page(storage: Storage, name: str) -> bool:
    """Return whether a file was rendered from our templates."""
    [start] = storage.read_ranges([storage.path(name)], [0], [START_BYTES])
    return isinstance(start, bytes) and GENERATOR in start


def clean(value: object, limit: int = 200) -> str:
    """Convert a value to a single line of at most ``limit`` characters.

    White space becomes single spaces. Control characters, such as those that change the writing
    direction, become U+FFFD.
    """
    text = str(value)
    max_scanned = 4 * limit  # Huge texts are cut first, with room for white space to collapse.
    line = " ".join(text[:max_scanned].split())
    shown = "".join(char if char.isprintable() or char in _JOINERS else "\ufffd" for char in line)
    is_complete = len(shown) <= limit and len(text) <= max_scanned
    return shown if is_complete else shown[: limit - 1].rstrip() + "…"


def jpeg_uri(data: bytes) -> str:
    """Return a JPEG file as a data URI for an ``<img>`` element."""
    return "data:image/jpeg;base64," + base64.b64encode(data).decode("ascii")


def mp4_uri(data: bytes) -> str:
    """Return an MP4 file as a data URI for a ``<video>`` element."""
    return "data:video/mp4;base64," + base64.b64encode(data).decode("ascii")
