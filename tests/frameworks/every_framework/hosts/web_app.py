"""A WSGI application with a module-level client. WARM_UP makes it connect on import."""

import os

from statehouse.errors import ForkedProcessError

from statehouse import Statehouse

client = Statehouse(timeout=20)
if os.environ.get("WARM_UP"):
    client.put("web", "started", True)


def application(_environ, start_response):
    try:
        client.increment("web", "requests")
        body = "ok"
    except ForkedProcessError as error:
        body = str(error)
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [body.encode()]
