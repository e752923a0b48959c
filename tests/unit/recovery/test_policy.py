"""A restore repeats the later changes of access and retention that protect data, and no others."""

from dataclasses import replace
from itertools import product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from statehouse._client.calls import cluster as cluster_calls
from statehouse_server import cli
from statehouse_server.core import access
from statehouse_server.core.access import Grant, Revocation, Role, Token, User
from statehouse_server.core.system_records import Rule
from statehouse_server.recovery.rights import withdrawals

from tests.oracle.writing import system_operation, write

DAY_US = 24 * 60 * 60 * 1_000_000
FIRST, SECOND = (Token(f"t{digit}", digit * 64) for digit in "12")
ROOT = User("root", ("admin",), (Token("root", "f" * 64),))
WIDE = Role("clerk", (Grant(("read", "write"), "default"),))
MONTH = Rule(duration_us=30 * DAY_US)


def change(cluster, *records):
    for record in records:
        cluster.commit(system_operation(record))


def restored_after(world, earlier, later, **options):
    cluster = world.new()
    change(cluster, *earlier)
    cluster.commit(write("k"))
    backup = cluster.back_up()
    change(cluster, *later)
    return world.restore(backup, cluster.export(), **options)


def access_of(cluster):
    return set(cluster.store.access().records.values())


def rules_of(cluster):
    with cluster.store.view() as view:
        return set(view.rules("default"))


def summary(world):
    return cli._describe_policy(world.restored.cluster.policy, "backup")


def test_revocations_are_repeated_and_grants_are_not(world, monkeypatch):
    monkeypatch.setattr(cluster_calls, "_ERASURES_PER_CALL", 2)
    ada = User("ada", ("writer",), (SECOND,))
    certificates = Revocation("ab12"), Revocation(owner="node/n2", issued_before_s=99)
    restored = restored_after(
        world,
        [ROOT, User("ada", ("writer",), (FIRST, SECOND)), User("bob", ("reader",))],
        [ada, User("bob", deleted=True), *certificates, User("mallory", ("admin",))],
    )
    assert access_of(restored) == {ROOT, ada, *certificates}
    revoked, undone = world.warnings
    assert "token t1 of user ada\n  user bob\n  certificate ab12" in revoked
    assert "user mallory does not exist" in undone
    assert summary(world) == "Repeated 4 revocation(s) and withdrawal(s) of rights.\n"


def test_what_was_granted_again_before_the_backup_stays(world):
    bob = User("bob", ("writer",), (FIRST,))
    restored = restored_after(world, [ROOT, bob, User("bob", deleted=True), bob], [])
    assert (access_of(restored), world.warnings) == ({ROOT, bob}, [])


@pytest.mark.parametrize(
    ("held", "later", "kept"),
    [
        (("writer",), ("reader",), ("reader",)),
        (("reader",), ("writer",), ("reader",)),
        (("reader",), ("admin",), ("reader",)),
        (("operator", "reader"), ("reader",), ("reader",)),
        (("reader",), ("operator",), ()),
    ],
)
def test_a_user_keeps_the_rights_that_it_had_all_along(world, held, later, kept):
    restored = restored_after(world, [ROOT, User("ada", held)], [User("ada", later)])
    assert access_of(restored) == {ROOT, User("ada", kept)}


def test_roles_stay_narrowed_or_deleted(world):
    moved = Role("clerk", (Grant(("read", "erase"), "default", "a"), Grant(("read",), "other")))
    ada = User("ada", ("clerk",), (SECOND,))
    restored = restored_after(
        world,
        [ROOT, WIDE, Role("old", WIDE.grants), User("ada", ("clerk", "old"), (FIRST, SECOND))],
        [moved, ada, Role("old", deleted=True)],
    )
    assert access_of(restored) == {ROOT, ada, Role("clerk", (Grant(("read",), "default", "a"),))}
    assert "role clerk has fewer grants\n  role old is deleted" in world.warnings[1]


@pytest.mark.parametrize("demoted", [User("root", (), ROOT.tokens), User("root", deleted=True)])
def test_an_admin_remains_if_the_only_one_was_replaced(world, demoted):
    restored = restored_after(world, [ROOT], [User("next", ("admin",), (FIRST,)), demoted])
    (recovery,) = access_of(restored) - {demoted}
    assert recovery.is_admin
    assert f"cert user {recovery.name}" in world.warnings[-1]


VERBS = ("read", "write")
GRANTS = st.builds(
    Grant,
    st.sampled_from([("read",), ("write",), VERBS]),
    st.sampled_from("nm"),
    st.sampled_from(["", "a", "ab"]),
    st.booleans(),
) | st.just(Grant(("read",)))
ROLES = st.builds(Role, st.sampled_from("xy"), st.lists(GRANTS, min_size=1, max_size=2).map(tuple))
USERS = st.sets(st.sampled_from(["x", "y", "reader", "writer"])).map(
    lambda roles: User("ada", tuple(sorted(roles)))
)


def rights_of_ada(records):
    latest = {record.name: record for record in records}
    roles = [latest.get(name) or Role(name, access.BUILT_IN[name]) for name in latest["ada"].roles]
    calls = product(VERBS, "nmo", ["", "a", "ab", "abc", "b"])
    return {call for call in calls if any(g.covers(*call) for role in roles for g in role.grants)}


@settings(max_examples=200, derandomize=True)
@given(GRANTS, GRANTS, USERS, st.lists(ROLES | USERS, max_size=4))
def test_nobody_gets_a_right_that_the_backup_or_the_end_of_the_log_lacks(first, second, ada, later):
    backup = [Role("x", (first,)), Role("y", (second,)), ada]
    records = {access.operation_of(record).key: record for record in backup}
    restored = rights_of_ada([*backup, *withdrawals(records, later)])
    assert restored <= rights_of_ada(backup) & rights_of_ada([*backup, *later])


@pytest.mark.parametrize(
    ("earlier", "later", "is_repeated"),
    [
        ([MONTH], Rule("case-7"), True),
        ([MONTH], Rule(duration_us=2555 * DAY_US), True),
        ([MONTH], Rule("audit", duration_us=2555 * DAY_US), True),
        ([MONTH], Rule(deleted=True), True),
        ([MONTH], Rule("audit", duration_us=90 * DAY_US, whole_names=True), True),
        ([Rule("a", versions=1, whole_names=True)], Rule("a", versions=9), False),
        ([], MONTH, False),
        ([MONTH], Rule(duration_us=DAY_US), False),
        ([MONTH], Rule(versions=1000), False),
        ([MONTH, Rule("case-7")], Rule("case-7", deleted=True), False),
        ([MONTH, Rule("", "audit/")], Rule("support/", duration_us=90 * DAY_US), False),
    ],
)
def test_a_later_rule_is_repeated_unless_it_trims_more(world, earlier, later, is_repeated):
    restored = restored_after(world, earlier, [later])
    by_scope = {(r.agent_prefix, r.key_prefix): r for r in [*earlier, *[later] * is_repeated]}
    assert rules_of(restored) == {rule for rule in by_scope.values() if not rule.deleted}
    assert cli._describe_rule("default", later) in summary(world)
    assert ("NOT repeated" in summary(world)) != is_repeated


def test_no_rule_is_repeated_in_a_copy_without_retention(world):
    longer = Rule(duration_us=90 * DAY_US)
    assert rules_of(restored_after(world, [MONTH], [longer], keep_rules=False)) == set()


def test_the_log_of_a_restored_cluster_counts_for_an_older_backup(world):
    cluster = world.new()
    change(cluster, ROOT, User("ada", ("reader",)), User("bob", ("reader",)))
    backup = cluster.back_up()
    change(cluster, User("ada", deleted=True))
    first_log = cluster.export()
    second = world.restore(backup, first_log)
    change(second, User("ada", ("writer",)))
    second_backup = second.back_up()
    change(second, User("bob", deleted=True))
    log = first_log, second.export()
    assert access_of(world.restore(backup, *log)) == {ROOT}
    assert access_of(world.restore(second_backup, *log)) == {ROOT, User("ada", ("writer",))}
    assert world.restored.cluster.policy.is_complete


def test_without_the_changes_it_says_that_access_is_that_of_the_backup(world):
    cluster = world.new()
    change(cluster, ROOT, User("ada"), User("bob"))
    backup = cluster.back_up()
    change(cluster, User("ada", deleted=True))
    old = replace(cluster.export(), policy_changes=None)
    for log in ([], [old]):
        assert len(access_of(world.restore(backup, *log))) == 3
        assert summary(world).startswith("Access is that of the backup")
    change(cluster, User("bob", deleted=True))
    restored = world.restore(backup, old, cluster.export(after=old.through))
    assert access_of(restored) == {ROOT, User("ada")}
    assert "Otherwise, access is that of the backup" in summary(world)
