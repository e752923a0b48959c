"""Importing an integration without its framework reports the install command."""

import importlib
import re
import sys

import pytest


def import_adapter(name):
    package = importlib.import_module(name)
    # Some exports need no framework, such as `read_requests`.
    return [getattr(package, export) for export in package.__all__]


@pytest.mark.parametrize(
    ("module", "framework", "extra"),
    [
        ("anthropic_memory", "anthropic", "anthropic"),
        ("claude", "claude_agent_sdk", "claude"),
        ("google_adk", "google.adk", "google-adk"),
        ("langgraph", "langgraph", "langgraph"),
        ("openai_agents", "agents", "openai-agents"),
        ("pydantic_ai", "pydantic_ai", "pydantic-ai"),
    ],
)
def test_error_names_the_extra(monkeypatch, module, framework, extra):
    name = f"statehouse.integrations.{module}"
    for loaded in [key for key in sys.modules if key.startswith((name, framework))]:
        monkeypatch.delitem(sys.modules, loaded)
    monkeypatch.setitem(sys.modules, framework, None)
    with pytest.raises(ModuleNotFoundError, match=re.escape(f'pip install -e "./sdk[{extra}]"')):
        import_adapter(name)
