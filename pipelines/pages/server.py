"""The HTTP server of Flask applications."""

import logging
import socket

import flask
from werkzeug.serving import BaseWSGIServer, make_server

from nextscale.infra.errors import ConfigError


def listen(app: flask.Flask, host: str, port: int) -> BaseWSGIServer:
    """Return a server with threads that is not running yet. Raises ConfigError."""
    logging.getLogger("werkzeug").setLevel(logging.ERROR)  # it would print each request
    try:  # werkzeug itself would end the process
        listener = socket.create_server((host, port))
    except (OSError, OverflowError) as error:
        reason = getattr(error, "strerror", error)
        raise ConfigError(f"cannot listen on {host}:{port}: {reason}: set another --port") from None
    with listener:  # the server has a copy of it
        return make_server(host, port, app, threaded=True, fd=listener.fileno())
