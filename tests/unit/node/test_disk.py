"""When disks are too full for writes, and who can lead instead."""

from __future__ import annotations

import pytest
from statehouse_cluster.interfaces import Member, MemberStatus, Role, Status
from statehouse_server.core import limits
from statehouse_server.node.disk import disk_pressure, reserve_bytes_of


def status(full, silent=(), names=("n1", "n2", "n3")):
    """n1 leads; n3 is the furthest, and n4 does not vote."""
    members = tuple(
        MemberStatus(
            Member(name, "", "", ""),
            voter=True,
            connected=name not in silent,
            match_index=place,
            has_room=name not in full,
        )
        for place, name in enumerate(names)
    )
    learner = MemberStatus(Member("n4", "", "", ""), False, True, 9, has_room=False)
    return Status("n1", "", "", Role.LEADER, 1, None, True, (*members, learner), 0, 0, 0, 0)


@pytest.mark.parametrize("full", [(), ("n2",), ("n3",)])
def test_writes_go_on_while_the_leader_and_a_majority_have_room(full):
    assert disk_pressure(status(full)) is None


@pytest.mark.parametrize(
    ("full", "silent", "successor"),
    [
        (("n1",), (), "n3"),
        (("n1",), ("n3",), "n2"),
        (("n1",), ("n2", "n3"), ""),
        (("n1", "n3"), (), ""),
        (("n2", "n3"), (), ""),
        (("n1", "n2", "n3"), (), ""),
    ],
)
def test_else_a_member_with_room_leads_if_that_helps(full, silent, successor):
    assert disk_pressure(status(full, silent)) == (full, successor)


def test_a_node_alone_needs_its_own_room():
    assert disk_pressure(status((), names=("n1",))) is None
    assert disk_pressure(status(("n1",), names=("n1",))) == (("n1",), "")


def test_the_reserve_grows_with_the_disk_within_bounds(tmp_path, monkeypatch):
    assert reserve_bytes_of(tmp_path) >= limits.DISK_RESERVE_BYTES_MIN

    def reserve(total_gib):
        disk = type("Disk", (), {"f_blocks": total_gib << 18, "f_frsize": 4096})
        monkeypatch.setattr("os.statvfs", lambda _: disk)
        return reserve_bytes_of(tmp_path) >> 20

    assert [reserve(total_gib) for total_gib in (1, 100, 9000)] == [512, 2048, 4096]
