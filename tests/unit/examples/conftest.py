"""Puts the example's directory on the import path, as running it does."""

import sys
from pathlib import Path

EXAMPLE = Path(__file__).resolve().parents[3] / "examples" / "agent_research"

sys.path.insert(0, str(EXAMPLE))
