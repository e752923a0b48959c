"""Runs the scenarios of MCP's conformance suite that need no special tools."""

import json
import os
import shutil
import subprocess
import sys
import time
import urllib.error
import urllib.request

import pytest
from statehouse.testing.processes import free_base_port

SUITE = "@modelcontextprotocol/conformance@0.1.16"
SCENARIOS = ("server-initialize", "ping", "tools-list", "dns-rebinding-protection")
SERVER_SCRIPT = """
import sys

from statehouse.integrations.mcp_server.memory import Memory
from statehouse.integrations.mcp_server.cli import MEMORY, server

from statehouse import AsyncStatehouse

client = AsyncStatehouse()
tools = Memory(client, "memory").tools()
server(client, MEMORY, tools).run("streamable-http", port=int(sys.argv[1]))
"""


@pytest.fixture
def server_url(statehouse):
    """The URL of our server, over HTTP because the suite supports no other transport."""
    port = free_base_port(1)
    address = f"http://127.0.0.1:{port}/mcp"
    with subprocess.Popen([sys.executable, "-P", "-c", SERVER_SCRIPT, str(port)]) as server:
        try:
            deadline_s = time.monotonic() + 30
            while not _responds(address):
                assert time.monotonic() < deadline_s
                time.sleep(0.1)
            yield address
        finally:
            server.kill()


def _responds(address):
    try:
        urllib.request.urlopen(address, timeout=5)
    except urllib.error.HTTPError:
        return True  # The request is invalid, but the server is up.
    except OSError:
        return False
    return True


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_server_conforms_to_the_protocol(server_url, scenario, tmp_path, report_conformance):
    npx = shutil.which("npx")
    assert npx, "npx was not found: install Node.js 22 or later"
    command = [npx, "--yes", SUITE, "server", "--url", server_url, "--scenario", scenario]
    result = subprocess.run(
        [*command, "--output-dir", str(tmp_path)],
        env={**os.environ, "NO_COLOR": "1"},
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    checks = [
        check["status"]
        for file in tmp_path.rglob("checks.json")
        for check in json.loads(file.read_text())
    ]
    passed, failed = checks.count("SUCCESS"), checks.count("FAILURE")
    report_conformance(
        "mcp", f"{len(SCENARIOS)} scenarios of `{SUITE}`", passed=passed, failed=failed
    )
    assert result.returncode == 0, result.stdout
    assert passed
    assert not failed, result.stdout
