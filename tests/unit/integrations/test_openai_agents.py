"""What happens without the framework; tests/frameworks has the rest."""

import importlib
import sys

import pytest


def test_who_lacks_the_framework_is_told_the_name_of_its_package(monkeypatch):
    monkeypatch.setitem(sys.modules, "agents", None)
    monkeypatch.delitem(sys.modules, "statehouse.integrations.openai_agents", raising=False)
    with pytest.raises(ModuleNotFoundError, match="pip install openai-agents"):
        importlib.import_module("statehouse.integrations.openai_agents")
