"""Rules that follow others say what rules made anew would."""

from __future__ import annotations

from statehouse_server.core.system_records import access
from statehouse_server.core.system_records.access import (
    Access,
    Grant,
    Revocation,
    Role,
    Token,
    User,
)
from statehouse_server.rpc.auth.permissions import NODE, AccessRules, Need, digest_of


def user(name, *roles, token):
    return User(name, roles, (Token(name, digest_of(token).hex()),))


def rules(*marks, before=None):
    return AccessRules(Access(1, {access.operation_of(mark).key: mark for mark in marks}), before)


def test_only_what_changed_is_looked_up_again():
    root, drop = user("root", "admin", token="r"), Role("drop", (Grant(("write",), "default"),))
    ada, bob = user("ada", "drop", token="a"), user("bob", "reader", token="b")
    first = rules(drop, root, ada, bob)
    ada_may, bob_may = first.of_user("ada"), first.of_user("bob")
    assert ada_may.may_write("default", "x")
    assert not ada_may.may_read("default", "x")

    moved = user("bob", "reader", token="c")
    second = rules(drop, root, ada, moved, before=first)
    assert second.of_user("ada") is ada_may
    assert second.of_token(digest_of("b")) == (None, 0)
    assert second.of_token(digest_of("c"))[0].user == "bob"
    assert second.of_user("bob") is not bob_may
    assert first.of_token(digest_of("b"))[0] is bob_may

    # A role counts for all who have it, and a token of nodes ends with that of its admin.
    look, late = Role("drop", (Grant(("read",), "default"),)), user("root", "admin", token="s")
    third = rules(look, late, ada, Revocation("1f"), before=second)
    assert third.of_user("ada").may_read("default", "x")
    assert third.of_user("bob") is None
    assert third.revoked == ({"1f"}, {})
    assert third.of_token(digest_of(first.node_token)) == (None, 0)
    assert third.of_token(digest_of(third.node_token))[0].user == NODE


def test_who_reads_everything_does_not_read_who_the_users_are():
    root, ada = user("root", "admin", token="r"), user("ada", "writer", token="a")
    known = rules(root, ada)
    place = access.NAMESPACE, access.AGENT
    assert known.of_user("ada").may_read("default", "x")
    assert [known.of_user(name).may_read(*place) for name in ("ada", "root")] == [False, True]


def test_names_that_nobody_has_checked_yet_are_neither_kept_nor_logged_whole():
    ada = rules(user("ada", "reader", token="a")).of_user("ada")
    huge = "x" * 4_000_000
    assert ada.may_read("default", huge)
    assert ada.may_read(huge, "a")
    assert ada.may_read("default", "x" * 1000)
    assert ada.may_read("default", "a")
    assert ada._readable == {("default", "a")}
    assert len(Need("write", huge, huge).scope) == 2049
