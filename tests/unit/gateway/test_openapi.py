"""The published OpenAPI document is current, and needs no framework."""

import sys
from pathlib import Path

from statehouse.gateway.call_table import CALLS

from tests.helpers import forking

ROOT = Path(__file__).resolve().parents[3]


def test_the_command_prints_the_published_document():
    command = [sys.executable, "-m", "statehouse.cli", "serve", "--openapi"]
    printed = forking.run(command, capture_output=True, text=True, check=True).stdout
    published = (ROOT / "docs/openapi.json").read_text("utf-8")
    assert printed == published, "run scripts/tools/generate_docs.py"


def test_every_call_has_a_summary():
    assert [name for name, call in CALLS.items() if not call.handler.__doc__] == []
