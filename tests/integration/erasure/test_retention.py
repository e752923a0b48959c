"""The retention procedure in the operations guide works as written."""

import os
import sys
from pathlib import Path

from tests.helpers import markdown
from tests.helpers.machines import section


def test_retention_guide(cluster, tmp_path, agent_id, monkeypatch):
    monkeypatch.setenv("STATEHOUSE_URL", cluster.endpoints)
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", agent_id)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    snippets = [*section("Retention"), *section("Expiring idle threads")]
    assert markdown.run(snippets, directory=tmp_path, environment=os.environ, replacements={})
