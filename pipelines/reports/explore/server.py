"""``nextscale explore RECIPE``: a local page on which you filter, search and mark samples.

The server listens on loopback only. All its addresses start with a random token, so that neither
other users of the machine nor other pages in the browser can use it.
"""

import hmac
import secrets
import threading
from contextlib import closing, suppress
from dataclasses import fields
from typing import Any

import duckdb
import flask
from werkzeug.serving import BaseWSGIServer

from nextscale.infra.errors import NextscaleError
from nextscale.pipelines.pages import html
from nextscale.pipelines.pages.server import listen
from nextscale.pipelines.pages.templates import TEMPLATES
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.reports.explore.views import Explorer, GridQuery

HOST = "127.0.0.1"
_HEADERS = {
    "Content-Security-Policy": "frame-ancestors 'none'; form-action 'self'; base-uri 'none'",
    "Referrer-Policy": "no-referrer",  # the address contains the token
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
}
_ERRORS = (
    NextscaleError,
    duckdb.Error,
)  # DuckDB's: a table was replaced and removed since the start


def create_app(explorer: Explorer, token: str) -> flask.Flask:
    """Return the application, whose page is at ``/<token>/``."""
    app, lock = flask.Flask(__name__, static_folder=None), threading.Lock()
    app.config.update(TRUSTED_HOSTS=[HOST, "localhost"], MAX_CONTENT_LENGTH=1 << 20)

    def page(name: str, **values: Any) -> str:
        dataset, script = explorer.recipe.dataset, "explore.js"
        return html.render(TEMPLATES, name, script, connects=True, dataset=dataset, **values)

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
        query = flask.request.args
        given = {f.name: query.get(f.name, f.default, type(f.default)) for f in fields(GridQuery)}
        selection = GridQuery(**given)  # type: ignore[arg-type]
        with lock:
            try:
                values, status = explorer.grid(selection) | {"error": None}, 200
            except _ERRORS as error:
                values, status = {"error": str(error)}, 400
        return page("explore.html", explorer=explorer, selection=selection, **values), status

    @app.get("/<_>/sample")
    def sample(_: str) -> tuple[str, int]:
        with lock:
            try:
                values, status = explorer.history(flask.request.args["id"]), 200
            except _ERRORS as error:
                values, status = {"lines": [str(error)], "images": []}, 404
        return page("explore_sample.html", **values), status

    @app.post("/<_>/marks/<name>")
    def marks(_: str, name: str) -> tuple[dict[str, str], int]:
        values = flask.request.get_json()
        if not isinstance(values, dict) or not all(
            isinstance(v, bool | None) for v in values.values()
        ):
            return {"error": "expected true, false or null for each sample"}, 400
        with lock:
            try:
                explorer.save(name, values)
            except _ERRORS as error:
                return {"error": str(error)}, 400
        return {}, 200

    return app


def create_server(explorer: Explorer, port: int = 0) -> tuple[BaseWSGIServer, str]:
    """Return a server that is not running yet, and the address of its page. Raises ConfigError."""
    token = secrets.token_urlsafe(24)
    server = listen(create_app(explorer, token), HOST, port)
    return server, f"http://{HOST}:{server.port}/{token}/"


def serve_dataset(
    recipe: Recipe,
    where: str = "",
    order: str = "",
    mark: str = "bad",
    unmarked: bool = False,
    port: int = 0,
    exact: bool = False,
) -> None:
    """Print the address of the page, and serve it until Ctrl-C. Raises ConfigError.

    The arguments choose the samples that the page shows first. The port 0 is any that is free.
    """
    first = GridQuery(where, order=order, mark=mark, unmarked="1" * unmarked, exact="1" * exact)
    with closing(Explorer(recipe)) as explorer:
        explorer.grid(first)  # raises ConfigError for invalid options
        server, address = create_server(explorer, port)
        print(f"open {address}{first.link().removeprefix('./')}\nCtrl-C stops it", flush=True)
        with suppress(KeyboardInterrupt):
            server.serve_forever()
