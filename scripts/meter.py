#!/usr/bin/env python3
"""Count the bytecodes of an agent's turn, a get and a put; see `scripts/meter.py --help`.

Continues in the environment of `scripts/conformance`, because the counts include those of the
pinned LangGraph.
"""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent

if __name__ == "__main__":
    command = [sys.executable, str(ROOT / "scripts" / "conformance"), "--python"]
    python = subprocess.check_output(command, text=True).splitlines()[-1]
    os.environ["PYTHONPATH"] = str(ROOT)
    os.execv(python, [python, "-P", "-m", "scripts.meter", *sys.argv[1:]])
