"""The retention procedure in the operations guide works as written."""

import os

import pytest

from tests.helpers import markdown
from tests.helpers.machines import section


@pytest.mark.usefixtures("commands")
def test_retention_guide(cluster, tmp_path, agent_id, monkeypatch):
    monkeypatch.setenv("STATEHOUSE_URL", cluster.endpoints)
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", agent_id)
    snippets = [*section("Retention"), *section("Expiring idle threads")]
    assert markdown.run(snippets, directory=tmp_path, environment=os.environ, replacements={})
