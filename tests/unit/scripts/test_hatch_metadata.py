"""Only a release requires the client by its name, which the project does not own on PyPI."""

import pytest

from scripts.environment import ROOT
from scripts.tools.hatch_metadata import ClientDependency


@pytest.mark.parametrize("value", ["1", "", "0", "false", "0.11.0", "01d464bb"])
def test_only_the_value_1_builds_a_release(monkeypatch, value):
    monkeypatch.setenv("STATEHOUSE_RELEASE", value)
    metadata = {"version": "1.2.3"}
    ClientDependency(str(ROOT), {"dependencies": []}).update(metadata)
    (client,) = metadata["dependencies"]
    assert client.endswith("]==1.2.3" if value == "1" else f"] @ {(ROOT / 'sdk').as_uri()}")
