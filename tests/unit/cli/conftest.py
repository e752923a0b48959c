"""Runs `statehousectl` in-process against a real node, with a new namespace for each test."""

import io
import sys
from dataclasses import dataclass
from uuid import uuid4

import click
import pytest
from statehouse.cli.main import run
from statehouse.testing import Server

_EARLIER_COMMITS = 10
"""On a test's own node, so that no commit_ts equals a version by chance."""


@dataclass(frozen=True)
class Result:
    """The exit code and output of one command."""

    code: int
    out: str
    err: str

    @property
    def lines(self) -> list[str]:
        """The lines of stdout. The command must have succeeded."""
        assert self.code == 0, self.err
        return self.out.splitlines()


@pytest.fixture(scope="package")
def shared_server():
    with Server() as server:
        yield server


@pytest.fixture
def server(request):
    """The shared node, unless the test reads the commit number or asks for `own_node`."""
    if not {"ts", "own_node"} & set(request.fixturenames):
        return request.getfixturevalue("shared_server")
    node = request.getfixturevalue("own_node")
    with node.client(namespace="earlier") as client:
        for number in range(_EARLIER_COMMITS):
            client.put("agent", "key", number)
    return node


@pytest.fixture
def client(server, monkeypatch):
    """A client for the same node and namespace that `ctl` uses."""
    namespace = f"test-{uuid4().hex[:12]}"
    monkeypatch.setenv("STATEHOUSE_URL", server.url)
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", namespace)
    with server.client(namespace=namespace) as client:
        yield client


@pytest.fixture
def ts(client):
    """`ts(n)` is the commit_ts of this test's n-th commit."""
    start = client.head().commit_ts
    return lambda number: start + number


@pytest.fixture
def capture(capsys, monkeypatch):
    """Call a function that returns an exit code, and capture its output."""

    def capture(function, stdin=b""):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin), encoding="utf-8"))
        capsys.readouterr()
        return Result(function(), *capsys.readouterr())

    return capture


@pytest.fixture
def ctl(client, capture, request):
    """`ctl("get", "a", "k")` runs `statehousectl get a k`."""
    if "ts" in request.fixturenames:
        request.getfixturevalue("ts")  # It must begin to count before the first command.

    def ctl(*arguments, stdin=""):
        data = stdin if isinstance(stdin, bytes) else stdin.encode()
        return capture(lambda: run([str(argument) for argument in arguments]), data)

    return ctl


@pytest.fixture
def render(capture):
    """Call an output function that reports failure by exiting, and capture the result."""

    def exit_code(function, *arguments):
        try:
            function(*arguments)
        except click.exceptions.Exit as error:
            return error.exit_code
        return 0

    return lambda *call: capture(lambda: exit_code(*call))


@pytest.fixture
def fail(monkeypatch):
    """`fail(cls, "method", error)` makes that method raise the error."""

    def fail(owner, name, error):
        def raise_error(*_, **__):
            raise error

        monkeypatch.setattr(owner, name, raise_error)

    return fail
