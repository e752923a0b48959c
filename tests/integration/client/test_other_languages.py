"""The grpcurl examples run against a follower."""

import os
import shutil
from pathlib import Path

import pytest

from tests.helpers import markdown
from tests.helpers.prerequisites import skip_if
from tests.helpers.waiting import eventually

PAGE = "docs/other-languages.md"
ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.slow
def test_grpcurl_writes_reads_and_watches_through_a_follower(fresh_cluster, tmp_path):
    skip_if("" if shutil.which("grpcurl") else "grpcurl is not installed")
    cluster = fresh_cluster()
    leader = cluster.node(eventually(cluster.leader))
    follower = next(node for node in cluster.nodes if node.name != leader.name)
    executed = markdown.run(
        markdown.snippets(PAGE, (ROOT / PAGE).read_text("utf-8")),
        directory=tmp_path,
        environment=os.environ,
        replacements={"localhost:50051": follower.client_address},
    )
    assert executed == 5
