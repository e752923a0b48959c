"""Applying, encoding and validating configuration changes."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from statehouse_cluster.interfaces import Member
from statehouse_cluster.raft.configuration import (
    Change,
    Configuration,
    apply_changes,
    change_error,
    decode_change,
    decode_configuration,
    encode_change,
    encode_configuration,
    quorum_size,
)


def member(name, uuid=""):
    return Member(name, uuid or f"uuid of {name}", f"{name}:1", f"{name}:2")


def cluster(*names):
    return Configuration(tuple(member(name) for name in names))


names = st.sampled_from(["n1", "n2", "n3", "n4", "n5"])
member_changes = st.tuples(st.sampled_from([Change.ADD, Change.REMOVE]), names.map(member))
level_changes = st.tuples(st.just(Change.RAISE_LEVEL), st.integers(2, 9))
changes = st.lists(member_changes | level_changes, max_size=12)


def test_changes_add_and_remove_members():
    configuration = cluster("n1", "n2").after(Change.ADD, member("n3"))
    assert configuration.names == {"n1", "n2", "n3"}
    configuration = configuration.after(Change.REMOVE, member("n1"))
    assert configuration.names == {"n2", "n3"}
    assert configuration.removed == ("uuid of n1",)


def test_a_member_is_found_by_its_name():
    assert cluster("n1", "n2").get("n2") == member("n2")
    assert cluster("n1", "n2").get("n9") is None


def test_removal_does_not_affect_a_later_member_with_the_same_name():
    old = cluster("n1", "n2").after(Change.REMOVE, member("n2"))
    readded = old.after(Change.ADD, member("n2", "a new disk"))
    assert readded.after(Change.REMOVE, member("n2")) == readded
    assert readded.removed == ("uuid of n2",)


def test_removing_an_unknown_member_changes_nothing():
    assert cluster("n1").after(Change.REMOVE, member("n9")) == cluster("n1")


def test_the_list_of_removed_disks_is_bounded():
    configuration = cluster("n0")
    for number in range(1, 1100):
        temporary = member(f"p{number}")
        configuration = configuration.after(Change.ADD, temporary).after(Change.REMOVE, temporary)
    assert len(configuration.removed) == 1024
    assert configuration.removed[-1] == "uuid of p1099"


@given(changes)
def test_members_are_sorted_and_unique(steps):
    configuration = cluster("n1", "n2", "n3")
    for step in steps:
        configuration = configuration.after(*step)
    member_names = [m.name for m in configuration.members]
    assert member_names == sorted(set(member_names))


@given(changes)
def test_configuration_and_changes_round_trip(steps):
    configuration = cluster("n1", "n2", "n3")
    payloads = [encode_change(*step) for step in steps]
    assert [decode_change(payload) for payload in payloads] == steps
    replayed = apply_changes(configuration, payloads)
    for step in steps:
        configuration = configuration.after(*step)
    assert replayed == configuration
    assert decode_configuration(encode_configuration(configuration)) == configuration


@pytest.mark.parametrize("payload", [b"", b"\xc0", b"\x92\xa3add\xc0", b"\x00", b"{}"])
def test_malformed_payload_is_rejected(payload):
    with pytest.raises((msgspec.DecodeError, ValueError)):
        decode_change(payload)
    with pytest.raises(msgspec.DecodeError):
        decode_configuration(payload)


def test_feature_level_never_decreases_and_survives_membership_changes():
    raised = cluster("n1", "n2").after(Change.RAISE_LEVEL, 4)
    assert raised.after(Change.RAISE_LEVEL, 3) == raised
    assert raised.after(Change.REMOVE, member("n2")).level == 4
    assert raised.after(Change.ADD, member("n3")).level == 4


@pytest.mark.parametrize("change", [["add", 3], ["lvl", ["n1", "u", "p", "c"]]])
def test_change_with_the_wrong_subject_type_is_rejected(change):
    with pytest.raises(ValueError, match=r"Change\."):
        decode_change(msgspec.msgpack.encode(change))


def test_unknown_change_type_is_rejected():
    payload = encode_change(Change.ADD, member("n1")).replace(b"\xa3add", b"\xa3xyz")
    with pytest.raises(ValueError, match="xyz"):
        decode_change(payload)


@pytest.mark.parametrize(("voters", "needed"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3)])
def test_quorum_is_more_than_half(voters, needed):
    assert quorum_size(voters) == needed


ALL_NAMES = ("n1", "n2", "n3", "n4")


def error_of(change, name, *, connected=ALL_NAMES, configuration=None, uuid=""):
    configuration = configuration or cluster("n1", "n2", "n3")
    return change_error(configuration, change, member(name, uuid), "n1", connected)


def test_valid_changes_are_accepted():
    assert error_of(Change.ADD, "n4") == ""
    assert error_of(Change.REMOVE, "n3") == ""


def test_duplicate_name_is_rejected():
    assert "already exists" in error_of(Change.ADD, "n2")
    assert "already exists" in error_of(Change.ADD, "n2", uuid="another disk")


def test_removed_uuid_cannot_rejoin():
    configuration = cluster("n1", "n2", "n3", "n4").after(Change.REMOVE, member("n4"))
    text = error_of(Change.ADD, "n9", configuration=configuration, uuid="uuid of n4")
    assert "removed earlier" in text


def test_unknown_member_cannot_be_removed():
    assert "no member named n9; the members are n1, n2" in error_of(Change.REMOVE, "n9")


def test_the_leader_does_not_remove_itself():
    assert "transfer leadership first" in error_of(Change.REMOVE, "n1")


def test_change_that_would_lose_quorum_is_rejected():
    text = error_of(Change.ADD, "n4", connected=("n1", "n2"))
    assert "2 of 4 voters would be reachable and 3 are needed" in text
    assert "would lose quorum" in error_of(Change.REMOVE, "n2", connected=("n1",))
    assert error_of(Change.REMOVE, "n2", connected=("n1", "n3")) == ""


def test_a_removal_by_name_needs_a_quorum_of_the_remaining_members():
    def error(configuration, *connected):
        return change_error(configuration, Change.REMOVE, Member("n2", "", "", ""), "n1", connected)

    assert "1 of 2 voters" in error(cluster("n1", "n2", "n3"), "n1", "n2")
    assert error(cluster("n1", "n2"), "n1") == ""


def test_unreachable_member_of_two_can_be_removed_but_not_the_last_member():
    two_members = cluster("n1", "n2")
    assert error_of(Change.REMOVE, "n2", connected=("n1",), configuration=two_members) == ""
    assert "transfer" in error_of(Change.REMOVE, "n1", configuration=cluster("n1"))
