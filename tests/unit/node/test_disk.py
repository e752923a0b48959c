"""Disk pressure: when writes are rejected, and which member can take over."""

import pytest
from statehouse_cluster.interfaces import Member, MemberStatus, Role, Status
from statehouse_server.core import limits
from statehouse_server.node.disk import disk_pressure, reserve_bytes_of


def status(full, disconnected=(), names=("n1", "n2", "n3")):
    """n1 is the leader, n3 is the most up to date, and n4 is a learner."""
    members = tuple(
        MemberStatus(
            Member(name, "", "", ""),
            voter=True,
            connected=name not in disconnected,
            match_index=position,
            has_disk_space=name not in full,
        )
        for position, name in enumerate(names)
    )
    learner = MemberStatus(Member("n4", "", "", ""), False, True, 9, has_disk_space=False)
    return Status("n1", "", "", Role.LEADER, 1, None, True, (*members, learner), 0, 0, 0, 0)


@pytest.mark.parametrize("full", [(), ("n2",), ("n3",)])
def test_writes_continue_while_the_leader_and_a_quorum_have_space(full):
    assert disk_pressure(status(full)) is None


@pytest.mark.parametrize(
    ("full", "disconnected", "successor"),
    [
        (("n1",), (), "n3"),
        (("n1",), ("n3",), "n2"),
        (("n1",), ("n2", "n3"), ""),
        (("n1", "n3"), (), ""),
        (("n2", "n3"), (), ""),
        (("n1", "n2", "n3"), (), ""),
    ],
)
def test_member_with_space_takes_over_if_that_restores_writes(full, disconnected, successor):
    assert disk_pressure(status(full, disconnected)) == (full, successor)


def test_single_node_needs_its_own_space():
    assert disk_pressure(status((), names=("n1",))) is None
    assert disk_pressure(status(("n1",), names=("n1",))) == (("n1",), "")


def test_the_reserve_grows_with_the_disk_within_bounds(tmp_path, monkeypatch):
    assert reserve_bytes_of(tmp_path) >= limits.DISK_RESERVE_BYTES_MIN

    def reserve(total_gib):
        disk = type("Disk", (), {"f_blocks": total_gib << 18, "f_frsize": 4096})
        monkeypatch.setattr("os.statvfs", lambda _: disk)
        return reserve_bytes_of(tmp_path) >> 20

    assert [reserve(total_gib) for total_gib in (1, 100, 9000)] == [512, 2048, 4096]
