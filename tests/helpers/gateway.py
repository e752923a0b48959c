"""Runs `statehousectl serve` in a subprocess, and calls it."""

import http.client
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode, urlsplit

from tests.helpers import forking
from tests.helpers.waiting import TIMEOUT_S


class Response(NamedTuple):
    status: int
    headers: dict[str, str]
    body: Any


class Gateway(NamedTuple):
    """A gateway, and the token and namespace to call it with. Change those with `_replace`."""

    url: str
    token: str = ""
    console_url: str = ""
    namespace: str = "default"
    tls: Any = None

    def connect(self) -> http.client.HTTPConnection:
        address = urlsplit(self.url).netloc
        if self.tls is not None:
            return http.client.HTTPSConnection(address, timeout=TIMEOUT_S, context=self.tls)
        return http.client.HTTPConnection(address, timeout=TIMEOUT_S)

    def path(self, name: str) -> str:
        return name if name[0] == "/" else f"/v1/{quote(self.namespace, safe='')}/{name}"

    def headers(self, **headers: str) -> dict[str, str]:
        given = {name.replace("_", "-"): text for name, text in headers.items()}
        return ({"authorization": f"Bearer {self.token}"} if self.token else {}) | given

    def request(self, name: str, body: Any = None, **headers: str) -> Response:
        """POST bytes or JSON data to a call or an absolute path. Without a body, GET it."""
        data = body if isinstance(body, bytes | None) else json.dumps(body).encode()
        with closing(self.connect()) as connection:
            method = "GET" if body is None else "POST"
            connection.request(method, self.path(name), data, self.headers(**headers))
            response = connection.getresponse()
            content, fields = response.read(), {k.lower(): v for k, v in response.getheaders()}
        is_json = fields.get("content-type") == "application/json"
        return Response(response.status, fields, json.loads(content) if is_json else content)

    def call(self, name: str, /, **body: Any) -> Any:
        """Make a call that must succeed."""
        response = self.request(name, body)
        assert response.status == 200, response.body
        return response.body

    def error(self, name: str, body: Any = None, **headers: str) -> tuple[int, str, str]:
        """Make a call that must fail, and return the status, `reason` and `written`."""
        response = self.request(name, body, **headers)
        assert response.status != 200, response.body
        return response.status, response.body["reason"], response.body["written"]

    def put(self, agent_id: str, key: str, value: Any, **fields: Any) -> int:
        return self.call("commit", operations=[put(agent_id, key, value)], **fields)["commit_ts"]

    @contextmanager
    def watch(self, query: str = "", **headers: str) -> Iterator[Iterator[dict[str, str]]]:
        """Yield the messages of a watch, each as its fields."""
        with closing(self.connect()) as connection:
            connection.request("GET", self.path(f"watch?{query}"), None, self.headers(**headers))
            with connection.getresponse() as response:
                assert response.status == 200, response.read()
                yield _messages(response)


def _messages(lines) -> Iterator[dict[str, str]]:
    fields = {}
    for line in lines:
        if text := line.decode().rstrip("\n"):
            name, _, fields[name] = text.partition(": ")
        else:
            yield fields
            fields = {}


def put(agent_id: str, key: str, value: Any) -> dict[str, Any]:
    return {"op": "put", "agent_id": agent_id, "key": key, "value": value}


def acquire_lease(gateway: Gateway, agent_id: str) -> dict[str, Any]:
    """Acquire an agent's lease "lock", and return the fields that name this acquisition."""
    names = {"agent_id": agent_id, "name": "lock"}
    acquisition = {"op": "acquire_lease", "holder": "worker", "ttl": 600} | names
    response = gateway.call("commit", operations=[acquisition])
    return names | {"token": response["commit_ts"], "epoch": response["epoch"]}


def lease_header(*leases: dict[str, Any]) -> str:
    return ", ".join(map(urlencode, leases))


@contextmanager
def running_gateway(url: Any, *options: str, **environment: str) -> Iterator[Gateway]:
    """Start a gateway, and check at the end that it exits cleanly once its input is closed."""
    command = [sys.executable, "-m", "statehouse.cli", "--url", str(url), "-o", "json", "serve"]
    command += ["--listen", "127.0.0.1:0", "--exit-with-parent", *options]
    inherited = {k: v for k, v in os.environ.items() if not k.startswith("STATEHOUSE_")}
    inherited |= forking.embedded_variables()
    with forking.start(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=inherited | environment
    ) as process:
        try:
            yield Gateway(**json.loads(process.stdout.readline()))
            process.stdin.close()
            assert process.wait(TIMEOUT_S) == 0
            sys.stdout.write(process.stdout.read1().decode())
        finally:
            process.kill()
