"""``nextscale explore RECIPE``: a local page on which you filter, search and label samples.

The server listens on loopback only. All its addresses start with a random token, so that neither
other users of the machine nor other pages in the browser can use it.
"""

import hmac
import secrets
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import fields
from typing import Any

import duckdb
import flask
from werkzeug.serving import BaseWSGIServer

from nextscale.infra.errors import NextscaleError
from nextscale.infra.messages import echo
from nextscale.infra.schema import OVERRIDE
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.tools.pages import html
from nextscale.tools.pages.server import listen
from nextscale.tools.pages.templates import TEMPLATES
from nextscale.tools.reports.explore.query import GridQuery
from nextscale.tools.reports.explore.views import Explorer

HOST = "127.0.0.1"
_HEADERS = {
    "Content-Security-Policy": "frame-ancestors 'none'; form-action 'self'; base-uri 'none'",
    "Referrer-Policy": "no-referrer",  # The URL contains the secret token.
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
}
_MAX_REQUEST_BYTES = 1 << 20
# These errors are shown to the user. DuckDB fails if a table's files were removed since the start.
_ERRORS = (NextscaleError, duckdb.Error)


class Snapshots:
    """Gives one request at a time an `Explorer` of the dataset's latest complete tables.

    Args:
        load: Reads the recipe, whose sources may change together with the tables.
    """

    def __init__(self, load: Callable[[], Recipe]) -> None:
        self.explorer = Explorer(load())
        self._load = load
        self._lock = threading.Lock()

    @contextmanager
    def latest(self) -> Iterator[Explorer]:
        with self._lock:
            # While a run or an editor is at work, the tables may not fit together or to the recipe.
            with suppress(*_ERRORS):
                if self.explorer.is_outdated():
                    outdated, self.explorer = self.explorer, Explorer(self._load())
                    outdated.close()
            yield self.explorer

    def close(self) -> None:
        self.explorer.close()


def _read_selection() -> GridQuery:
    """Return the selection in the parameters of the current request."""
    parameters = {
        field.name: flask.request.args.get(field.name, field.default, type(field.default))
        for field in fields(GridQuery)
    }
    return GridQuery(**parameters)  # type: ignore[arg-type]


def create_app(snapshots: Snapshots, token: str) -> flask.Flask:
    """Return the Flask application, which only answers URLs under the secret ``/<token>/``."""
    app = flask.Flask(__name__, static_folder=None)
    app.config.update(TRUSTED_HOSTS=[HOST, "localhost"], MAX_CONTENT_LENGTH=_MAX_REQUEST_BYTES)

    def page(name: str, **values: Any) -> str:
        dataset = snapshots.explorer.recipe.dataset
        return html.render(TEMPLATES, name, "explore.js", connects=True, dataset=dataset, **values)

    @app.before_request
    def check_token() -> None:
        given = flask.request.path.split("/")[1]
        if not hmac.compare_digest(given.encode(errors="replace"), token.encode()):
            flask.abort(403, "Open the address that `nextscale explore` has printed.")

    @app.after_request
    def add_headers(response: flask.Response) -> flask.Response:
        response.headers.update(_HEADERS)
        return response

    @app.get("/<_>/")
    def grid(_: str) -> tuple[str, int]:
        """Render the grid of samples that the URL parameters select."""
        selection = _read_selection()
        with snapshots.latest() as explorer:
            try:
                values = explorer.grid(selection) | {"error": None}
                status = 200
            except _ERRORS as error:
                values = {"error": str(error)}
                status = 400
        return page("explore.html", explorer=explorer, selection=selection, **values), status

    @app.get("/<_>/sample")
    def sample(_: str) -> tuple[str, int]:
        """Render one sample with its rows in all tables."""
        name = flask.request.args["id"]
        with snapshots.latest() as explorer:
            try:
                values = explorer.history(name) | {"error": None}
                status = 200
            except _ERRORS as error:
                values = {"error": str(error)}
                status = 404
        selection = _read_selection()
        here = selection.link(start=selection.start)
        return page("explore_sample.html", here=here, asked=name, **values), status

    @app.post("/<_>/labels/<name>")
    def labels(_: str, name: str) -> tuple[dict[str, str], int]:
        """Save the posted answers for the label ``name``. The body maps sample ids to answers."""
        values = flask.request.get_json()
        is_valid = isinstance(values, dict) and all(
            isinstance(answer, bool | None) for answer in values.values()
        )
        if not is_valid:
            return {"error": "expected true, false or null for each sample"}, 400
        return save(name, values)

    @app.get("/<_>/captions/<sample_id>")
    def read_caption(_: str, sample_id: str) -> tuple[dict[str, str], int]:
        with snapshots.latest() as explorer:
            try:
                return {"caption": explorer.read_caption(sample_id)}, 200
            except _ERRORS as error:
                return {"error": str(error)}, 404

    @app.post("/<_>/captions/<sample_id>")
    def correct_caption(_: str, sample_id: str) -> tuple[dict[str, str], int]:
        """Keep a sample with the posted caption. The body is a JSON string."""
        caption = flask.request.get_json()
        if not isinstance(caption, str):
            return {"error": "expected a caption"}, 400
        return save(OVERRIDE, {sample_id: True}, caption)

    def save(
        name: str, values: dict[str, bool | None], caption: str | None = None
    ) -> tuple[dict[str, str], int]:
        with snapshots.latest() as explorer:
            try:
                explorer.save(name, values, caption)
            except _ERRORS as error:
                return {"error": str(error)}, 400
        return {}, 200

    return app


def create_server(snapshots: Snapshots, port: int = 0) -> tuple[BaseWSGIServer, str]:
    """Return a server that is not serving yet, and its URL with a new secret token.

    Raises:
        ConfigError: If the port is unavailable. Port 0 selects any free port.
    """
    token = secrets.token_urlsafe(24)
    server = listen(create_app(snapshots, token), HOST, port)
    return server, f"http://{HOST}:{server.port}/{token}/"


def serve_dataset(
    load: Callable[[], Recipe],
    where: str = "",
    order: str = "",
    label: str = "bad",
    unlabelled: bool = False,
    port: int = 0,
    exact: bool = False,
) -> None:
    """Print the URL of the explore page, and serve it until Ctrl-C.

    Args:
        load: Reads the recipe of a curated dataset.
        where: An SQL condition for the samples that the page shows at first.
        order: An SQL expression to sort by. The default order is random.
        label: The name of the label that the keyboard sets.
        unlabelled: Whether to hide samples that already have this label.
        port: The port to listen on, or 0 for any free port.
        exact: Whether to read all samples of a large dataset instead of a random subset.

    Raises:
        ConfigError: If an argument is invalid, or the dataset has not been curated.
    """
    query = GridQuery(
        where,
        order=order,
        label=label,
        unlabelled="1" if unlabelled else "",
        exact="1" if exact else "",
    )
    with closing(Snapshots(load)) as snapshots:
        snapshots.explorer.grid(query)  # Report invalid options before the server starts.
        server, address = create_server(snapshots, port)
        echo(f"open {address}{query.link().removeprefix('./')}\nCtrl-C stops it")
        with suppress(KeyboardInterrupt):
            server.serve_forever()
