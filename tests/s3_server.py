"""Run moto's S3 server, and make each request atomic, as S3 does.

The script prints its port. The threads of moto 5.2.5 share its objects without a lock. Two
conditional writes of one key can therefore both succeed, which would give a lease two owners.
"""

import io
import threading

from moto.moto_server import werkzeug_app as moto
from werkzeug.serving import make_server
from werkzeug.wsgi import get_input_stream

moto_app = moto.DomainDispatcherApplication(moto.create_backend_app)
lock = threading.Lock()


def answer(environ, start_response):
    # The body is received outside of the lock, so that a paused client does not block the others.
    environ["wsgi.input"] = io.BytesIO(get_input_stream(environ).read())
    with lock:
        return moto_app(environ, start_response)


server = make_server("127.0.0.1", 0, answer, threaded=True, request_handler=moto.MotoRequestHandler)
print(server.port, flush=True)
server.serve_forever()
