"""A process that reuses a node's PID is never killed; PIDs are reused within minutes."""

import subprocess

import pytest

from tests.helpers.machines import Machines


@pytest.mark.slow
def test_process_in_another_directory_is_not_treated_as_a_node(tmp_path):
    machines = Machines(tmp_path, size=1)
    with (
        subprocess.Popen(["sleep", "60"], cwd=tmp_path) as node,
        subprocess.Popen(["sleep", "60"], cwd="/") as unrelated,
    ):
        (tmp_path / "pids").write_text(f"{node.pid}\n{unrelated.pid}\n")
        assert machines.pids() == [node.pid]
        machines.kill(*machines.pids())
        assert unrelated.poll() is None
        unrelated.kill()
    assert machines.pids() == []
