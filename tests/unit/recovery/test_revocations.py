"""A point-in-time restore keeps revocations, and names the other changes that it undoes."""

import pytest
from statehouse_server.core.access import Grant, Revocation, Role, Token, User, bootstrap_token
from statehouse_server.node.disk import NodeFiles
from statehouse_server.recovery.restore import restore

from tests.helpers.backups import back_up
from tests.oracle.writing import START_US, system_operation, write
from tests.unit.recovery.stores import make_store

FIRST, SECOND, THIRD = (Token(f"t{digit}", digit * 64) for digit in "123")
ROOT = User("root", ("admin",), (Token("root", "f" * 64),))
WIDE = Role("clerk", (Grant(("read", "write"), "default"),))
NARROW = Role("clerk", (Grant(("read",), "default"),))


@pytest.fixture
def restore_between(tmp_path):
    """Restores the point between two lists of changes. Returns the access rules and the report."""

    def run(earlier, later):
        commits = [*map(system_operation, earlier), write("k"), *map(system_operation, later)]
        store = make_store(tmp_path, *commits)
        assert store.head.commit_ts == len(commits)
        backup = back_up(store, tmp_path / "n1", tmp_path / "backup")
        store.close()
        warnings = []
        restore(
            backup,
            tmp_path / "new",
            name="n1",
            peer_address="p",
            client_address="c",
            now_us=lambda: START_US,
            at=len(earlier) + 1,
            warn=warnings.append,
        )
        files = NodeFiles(tmp_path / "new", "n1", now_us=lambda: START_US)
        try:
            return set(files.store.access().records.values()), "\n".join(warnings)
        finally:
            files.close()

    return run


def test_nothing_is_reported_if_access_has_not_changed(restore_between):
    assert restore_between([ROOT], []) == ({ROOT}, "")


def test_revoked_tokens_certificates_and_users_stay_revoked(restore_between):
    ada = User("ada", ("writer",), (SECOND,))
    certificates = Revocation("ab12"), Revocation(owner="node/n2", issued_before_s=99)
    records, report = restore_between(
        [ROOT, User("ada", ("writer",), (FIRST, SECOND)), User("bob", ("reader",))],
        [ada, User("bob", deleted=True), *certificates],
    )
    assert records == {ROOT, ada, *certificates}
    assert report.split("\n  ")[1:] == [
        "token t1 of user ada",
        "user bob",
        "certificate ab12",
        "earlier certificates of node/n2",
    ]


def test_every_other_change_is_undone_and_named(restore_between):
    earlier = [ROOT, WIDE, Role("old", WIDE.grants), User("ada", ("writer",), (FIRST,))]
    later = [
        NARROW,
        Role("old", deleted=True),
        User("ada", ("reader",), (FIRST, SECOND)),
        User("mallory", ("admin",), (THIRD,)),
    ]
    records, report = restore_between(earlier, later)
    assert records == set(earlier)
    assert report.split("\n  ")[1:] == [
        "role clerk has its earlier grants and quota again",
        "role old exists again",
        "user ada has the role writer again",
        "user ada lacks the role reader",
        "user ada lacks the token t2",
        "user mallory does not exist",
    ]


def test_lifting_a_revocation_is_a_grant(restore_between):
    bob = User("bob", ("writer",), (FIRST,))
    later = [Revocation("ab12"), Revocation("ab12", deleted=True), User("bob", deleted=True), bob]
    records, report = restore_between([ROOT, bob], later)
    assert records == {ROOT, Revocation("ab12")}
    assert "the revocation of certificate ab12 is in force again" in report
    assert "user bob does not exist" in report


def test_the_only_admin_token_stays_revoked(restore_between):
    records, report = restore_between([ROOT], [User("root", ("admin",), (FIRST,))])
    (recovery,) = records - {User("root", ("admin",))}
    assert recovery.is_admin
    assert f"cert user {recovery.name}" in report


def test_a_point_before_access_control_does_not_admit_a_deleted_user(restore_between):
    records, report = restore_between([], [ROOT, User("bob"), User("bob", deleted=True)])
    (recovery,) = records
    assert (recovery.roles, recovery.tokens) == (("admin",), ())
    assert "user root does not exist" in report


def test_a_point_before_access_control_says_that_it_is_off(restore_between):
    records, report = restore_between([], [ROOT, User("analyst", ("reader",))])
    assert not records
    assert "any client certificate may read, write and erase" in report


def test_only_an_unrevoked_later_token_of_first_admin_is_said_to_return(restore_between):
    earlier, revoked, later = (bootstrap_token(digit * 64) for digit in "abc")
    _, report = restore_between(
        [User("admin", ("admin",), (earlier,))],
        [
            User("admin", ("admin",), (earlier, revoked)),
            User("admin", ("admin",), (earlier, later, FIRST)),
        ],
    )
    assert report.count("becomes valid AGAIN") == 1
    assert "admin-cccccccc of user admin becomes valid AGAIN" in report
