"""Runs the preloaders for the TypeScript tests, until standard input is closed.

Prints the path of a `python` that forks their gateways and nodes.
"""

import sys

from tests.helpers import forking
from tests.helpers.platforms import IS_LINUX

# Nearly all of those gateways serve LangGraph.js, and would import these at its first request.
forking.PRELOADS["statehouse.cli",] += (
    "statehouse.integrations.langgraph._remote.saver",
    "statehouse.integrations.langgraph._remote.store",
)
forking.is_enabled = IS_LINUX

with forking.preloaders():
    print(forking.commands() / "python", flush=True)
    sys.stdin.read()
