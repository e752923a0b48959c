"""Lays the oldest versions that Statehouse accepts over this environment's."""

import os
import subprocess
import sys

from scripts.environment import install_tool

OLDEST = {
    "langgraph": "1.2.0",
    "langgraph-checkpoint": "4.1.1",
    "grpcio": "1.76.0",
    "protobuf": "5.29.1",  # 5.29.0 was withdrawn.
}


def run_with(versions, *arguments):
    """Run Python with these versions of packages. The nodes that it starts get them too."""
    paths = [str(install_tool(f"{name}=={pin}", "--no-deps")) for name, pin in versions.items()]
    paths += filter(None, [os.environ.get("PYTHONPATH")])
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(paths)}
    command = [sys.executable, "-P", *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True)
