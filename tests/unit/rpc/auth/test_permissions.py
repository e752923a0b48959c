"""Incrementally updated rules equal rules that are built from scratch."""

from statehouse_server.core import access
from statehouse_server.core.access import Access, Grant, Revocation, Role, Token, User
from statehouse_server.rpc.auth.permissions import NODE, AccessRules, Requirement, digest_of


def user(name, *roles, token):
    return User(name, roles, (Token(name, digest_of(token).hex()),))


def rules(*system_records, before=None):
    return AccessRules(
        Access(
            1,
            {
                access.operation_of(system_record).key: system_record
                for system_record in system_records
            },
        ),
        before,
    )


def test_only_changed_users_are_recomputed():
    root, write_only_role = (
        user("root", "admin", token="r"),
        Role("drop", (Grant(("write",), "default"),)),
    )
    ada, bob = user("ada", "drop", token="a"), user("bob", "reader", token="b")
    first = rules(write_only_role, root, ada, bob)
    ada_permissions, bob_permissions = first.of_user("ada"), first.of_user("bob")
    assert ada_permissions.may_write("default", "x")
    assert not ada_permissions.may_read("default", "x")

    new_bob = user("bob", "reader", token="c")
    second = rules(write_only_role, root, ada, new_bob, before=first)
    assert second.of_user("ada") is ada_permissions
    assert second.of_token(digest_of("b")) == (None, 0)
    assert second.of_token(digest_of("c"))[0].user == "bob"
    assert second.of_user("bob") is not bob_permissions
    assert first.of_token(digest_of("b"))[0] is bob_permissions

    # A role change affects all its users, and a node token is revoked with its admin token.
    read_only_role, new_root = (
        Role("drop", (Grant(("read",), "default"),)),
        user("root", "admin", token="s"),
    )
    third = rules(read_only_role, new_root, ada, Revocation("1f"), before=second)
    assert third.of_user("ada").may_read("default", "x")
    assert third.of_user("bob") is None
    assert third.revoked == ({"1f"}, {})
    assert third.of_token(digest_of(first.node_token)) == (None, 0)
    assert third.of_token(digest_of(third.node_token))[0].user == NODE


def test_global_read_permission_does_not_cover_users():
    root, ada = user("root", "admin", token="r"), user("ada", "writer", token="a")
    access_rules = rules(root, ada)
    auth_agent = access.NAMESPACE, access.AGENT
    assert access_rules.of_user("ada").may_read("default", "x")
    assert [access_rules.of_user(name).may_read(*auth_agent) for name in ("ada", "root")] == [
        False,
        True,
    ]


def test_oversized_names_are_neither_cached_nor_logged_in_full():
    ada = rules(user("ada", "reader", token="a")).of_user("ada")
    huge_name = "x" * 4_000_000
    assert ada.may_read("default", huge_name)
    assert ada.may_read(huge_name, "a")
    assert ada.may_read("default", "x" * 1000)
    assert ada.may_read("default", "a")
    assert ada._readable == {("default", "a")}
    assert len(Requirement("write", huge_name, huge_name).scope) == 2049
