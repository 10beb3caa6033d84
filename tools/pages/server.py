"""Create the HTTP server for a Flask application."""

import logging
import socket

import flask
from werkzeug.serving import BaseWSGIServer, make_server

from nextscale.infra.errors import ConfigError


def listen(app: flask.Flask, host: str, port: int) -> BaseWSGIServer:
    """Bind a port, and return a threaded server for ``app`` that is not serving yet.

    Raises:
        ConfigError: If the port is invalid or unavailable.
    """
    logging.getLogger("werkzeug").setLevel(logging.ERROR)  # Otherwise it logs every request.

    # We bind the socket ourselves, because werkzeug exits the process if binding fails.
    try:
        listener = socket.create_server((host, port))
    except (OSError, OverflowError) as error:
        reason = getattr(error, "strerror", error)
        raise ConfigError(f"cannot listen on {host}:{port}: {reason}: set another --port") from None

    with listener:  # The server duplicates the file descriptor, so ours can be closed.
        return make_server(host, port, app, threaded=True, fd=listener.fileno())
