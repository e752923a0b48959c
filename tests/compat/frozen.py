"""The data that each release wrote, which all later releases must read. See freeze.py."""

import dataclasses
import functools
import io
import json
import lzma
import os
import shlex
import tarfile
import time
from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from statehouse import Statehouse, conversations
from tests.helpers import forking
from tests.helpers.embeddings import EMBEDDER

DIRECTORY = Path(__file__).parents[1] / "data" / "formats"
RELEASES = (
    "0.4.0",
    "0.5.0",
    "0.6.0",
    "0.7.0",
    "0.8.0",
    "0.9.0",
    "0.10.0",
    "0.11.0",
    "0.12.0",
    "0.13.0",
    "0.14.0",
    "0.15.0",
    "0.16.0",
    "0.17.0",
)

_SHOWN_BYTES_MAX = 200
_real_time_ns = time.time_ns
_CLOCK = """\
import time
real_time_ns = time.time_ns
time.time_ns = lambda: real_time_ns() + {offset_ns}
"""
_RUN_EMBEDDED_NODE = """\
import runpy, sys
del sys.argv[1:4]  # -P -m statehouse_server.embedded
runpy.run_module("statehouse_server.embedded", run_name="__main__", alter_sys=True)
"""


def releases_since(release: str) -> list[Any]:
    """Return a pytest parameter for each release that has a feature, given the first of them.

    Each release takes a minute, so only the first and the last are tested on every change.
    """
    releases = RELEASES[RELEASES.index(release) :]
    slow = releases[1:-1]
    return [pytest.param(name, marks=pytest.mark.slow if name in slow else ()) for name in releases]


@functools.lru_cache(maxsize=2)
def _archive(release: str) -> bytes:
    return lzma.decompress((DIRECTORY / release / "data.tar.xz").read_bytes())


class Frozen:
    """A copy of a release's archive, which a test may change."""

    def __init__(self, release: str, path: Path) -> None:
        self.path = path
        with tarfile.open(fileobj=io.BytesIO(_archive(release))) as archive:
            archive.extractall(path, filter="tar")
        self.facts = self.json("facts.json")
        self.written_at = datetime.fromisoformat(self.facts["written_at"])

    def json(self, name: str) -> Any:
        return json.loads((self.path / name).read_text("utf-8"))

    def set_clock(self, monkeypatch: Any, later: timedelta = timedelta(minutes=1)) -> None:
        """Make the data this old, whatever today's date is."""
        directory = set_clock(monkeypatch, self.path / "clock", self.written_at + later)
        if forking.is_enabled:
            monkeypatch.setenv("STATEHOUSE_PYTHON", str(_write_forking_python(directory)))


def _write_forking_python(directory: Path) -> Path:
    """Return a program that forks an embedded node with the clock in this directory.

    A fork cannot have a PYTHONPATH of its own, so it runs the clock's module itself.
    """
    code = (directory / "sitecustomize.py").read_text() + _RUN_EMBEDDED_NODE
    python = str(forking.commands() / "python")
    command = [python, "-P", "-c", forking.script("statehouse_server.embedded", code)]
    program = directory / "python"
    program.write_text(f'#!/bin/sh\nunset PYTHONPATH\nexec {shlex.join(command)} "$@"\n')
    program.chmod(0o755)
    return program


def set_clock(monkeypatch: Any, scratch: Path, now: datetime, startup_code: str = "") -> Path:
    """Set the wall clock of this process, and of the Python processes that it starts.

    Returns the directory that it adds to their PYTHONPATH.
    """
    offset_ns = int(now.timestamp() * 1e9) - _real_time_ns()
    monkeypatch.setattr(time, "time_ns", lambda: _real_time_ns() + offset_ns)
    # A new directory each time, because Python would reuse the bytecode of an equally large file.
    directory = scratch / str(offset_ns)
    directory.mkdir(parents=True)
    (directory / "sitecustomize.py").write_text(_CLOCK.format(offset_ns=offset_ns) + startup_code)
    monkeypatch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)
    return directory


def contents(client: Statehouse) -> dict[str, Any]:
    """Read everything through the public API, as JSON."""
    namespaces = {
        name: _namespace(client.with_options(namespace=name)) for name in client.list_namespaces()
    }
    access = client.auth.describe()
    return _plain(
        {
            "namespaces": namespaces,
            "access": {name: getattr(access, name) for name in ("users", "roles")},
            "audit log": client.auth.audit_log(),
            "found": client.find_agents({"user": "ada"}),
            "similar": [
                hit.key for hit in client.search("ada", "hound", embedder=EMBEDDER, mode="semantic")
            ],
            "run": list(client.replay(run_id="refund-1")),
            "caused": list(client.replay(caused_by=1)),
            "explanation": client.explain("orders", "1043"),
            "impact": client.impact("policy", "limit", 1),
            "blame": client.blame("scout"),
            "at a label": client.snapshot("scout", at="start").records,
            "unknown effects": client.effects.list_unknown("billing"),
        }
    )


def _namespace(client: Statehouse) -> dict[str, Any]:
    return {
        "events": list(client.replay(with_proof=True)),
        "agents": {name: _agent(client, name) for name in client.list_agents()},
        "removed": client.list_agents(removed=True),
        "threads": [
            (thread.agent_id, thread.status) for thread in conversations.find_threads(client)
        ],
        "cursors": client.cursors.list(),
        "leases": client.leases.list(),
        "rules": client.retention.list(),
    }


def _agent(client: Statehouse, name: str) -> dict[str, Any]:
    records = client.snapshot(name).records
    result = {
        "records": records,
        "ttls": client.tooling.get_ttls(name, list(records)) if records else {},
        "lineage": client.lineage(name),
        "labels": client.labels.list(name),
        "attributes": client.get_attributes(name),
        "ownerships": client.ownerships.list(name),
        "conversations": {
            path: [
                (message.role, message.text, [call.name for call in message.tool_calls])
                for message in conversations.read(client, name, path=path).messages
            ]
            for path in conversations.list_paths(client, name)
        },
    }
    if client.namespace == "default":
        result["history"] = {key: list(client.history(name, key)) for key in records}
    return result


def _plain(value: Any) -> Any:
    """Convert a result to JSON, with digests in place of long values."""
    match value:
        case bytes() | str() if len(value) > _SHOWN_BYTES_MAX:
            data = value.encode(errors="surrogatepass") if isinstance(value, str) else value
            return f"{len(value)} long, SHA-256 {sha256(data).hexdigest()}"
        case bytes():
            return f"bytes {value.hex()}"
        case str() | datetime() | timedelta():
            return f"{value}"
        case Mapping():
            return {str(name): _plain(part) for name, part in value.items()}
        case list() | tuple():
            return [_plain(part) for part in value]
        case _ if dataclasses.is_dataclass(value):
            # `served_at` describes the read, not the data.
            names = [field.name for field in dataclasses.fields(value) if field.name != "served_at"]
            return {name: _plain(getattr(value, name)) for name in names if name[0] != "_"}
    return value


def differences(expected: Any, actual: Any, path: str = "") -> Iterator[str]:
    """Describe how a result differs from a frozen one. A later release may add fields."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        # These hold data, not fields.
        is_closed = path.endswith(("/agents", "/records", "/value", "/attributes"))
        for name in expected | actual if is_closed else expected:
            if name in expected and name in actual:
                yield from differences(expected[name], actual[name], f"{path}/{name}")
            else:
                yield f"{path}/{name} is {'missing' if name in expected else 'unexpected'}"
    elif isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        for index, pair in enumerate(zip(expected, actual, strict=True)):
            yield from differences(*pair, f"{path}/{index}")
    elif type(expected) is not type(actual) or expected != actual:
        yield f"{path} is {actual!r:.300}, not {expected!r:.300}"
