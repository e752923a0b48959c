"""Users and roles: their encoding, and the checks that prevent an admin lockout."""

import pytest
from statehouse_server.core import access, system_records
from statehouse_server.core.access import NAMESPACE, Grant, Quota, Revocation, Role, Token, User
from statehouse_server.core.errors import Reason
from statehouse_server.core.model import Committed, Kind, Operation

from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import Writer, entry_body, system_operation, transaction, write

PERMANENT, EXPIRING = Token("t1", "a" * 64), Token("t2", "b" * 64, 9)
ADMIN = User("root", ("admin",), (PERMANENT,))
SYSTEM_RECORDS = [
    ADMIN,
    User("ada"),
    User("ada", ("reader", "writer"), (PERMANENT, EXPIRING)),
    User("ada", deleted=True),
    Role("billing", (Grant(("read", "write"), "default", "billing-"), Grant(("read",)))),
    Role("billing", deleted=True),
    Role("slow", quota=Quota(commits_per_s=10, watchers=2)),
    Role("billing", (Grant(("read",)),), quota=Quota(bytes_per_s=1)),
    Revocation("1f"),
    Revocation(owner="user/ada", issued_before_s=1_700_000_000),
    Revocation(owner="node/n1", deleted=True),
]


class Cluster:
    """A store that commits users and roles one at a time."""

    def __init__(self, *initial_records):
        self.store, self.writer = MemoryStore(), Writer()
        for record in initial_records:
            assert isinstance(self.set(record), Committed)

    def set(self, *records):
        return self.store.apply(entry_body(self.writer.submit(*map(system_operation, records))))[0][
            0
        ]

    def rejection(self, *records):
        result = self.set(*records)
        assert result.reason == Reason.INVALID_ARGUMENT
        return result.message


@pytest.mark.parametrize("change", SYSTEM_RECORDS, ids=repr)
def test_users_and_roles_round_trip(change):
    operation = system_operation(change)
    assert system_records.record_of(operation) == change
    assert system_records.validation_error(transaction(operation, sequence=1)) is None


@pytest.mark.parametrize(
    ("change", "fault"),
    [
        (User("a b"), "no valid name"),
        (User("node/n1"), "no valid name"),
        (User("x" * 64), "no valid name"),
        (User("a", ("writer", "reader")), "sorted by name"),
        (User("a", ("reader", "reader")), "each role once"),
        (User("a", (), (Token("t", "secret"),)), "is invalid"),
        (User("a", (), (PERMANENT, PERMANENT)), "a duplicate token"),
        (Role("admin", (Grant(("read",)),)), "built in"),
        (Role("r"), "0 grants"),
        (Role("r", (Grant(("own",), "n"),)), "one or more verbs from read"),
        (Role("r", (Grant(("admin",)),)), "use the built-in role admin"),
        (Role("r", quota=Quota(reads_per_s=-1)), "must be between"),
        (Revocation(owner="zoe", issued_before_s=9), "not a valid hexadecimal certificate serial"),
        (Revocation(owner="user/ada"), "needs a Unix time"),
        (
            Revocation(owner="user/a/b", issued_before_s=9),
            "not a valid hexadecimal certificate serial",
        ),
    ],
    ids=repr,
)
def test_invalid_record_is_rejected(change, fault):
    assert fault in Cluster(ADMIN).rejection(change)


def test_access_records_are_allowed_only_in_their_namespace():
    operation = system_operation(ADMIN)
    misplaced = Operation(
        "default", operation.agent_id, operation.key, operation.kind, operation.value
    )
    assert "is in the wrong namespace" in system_records.validation_error(
        transaction(misplaced, sequence=1)
    )
    inside = Operation(NAMESPACE, "a", system_records.LABEL + "l", Kind.JSON.value, b"1")
    assert "is in the wrong namespace" in system_records.validation_error(
        transaction(inside, sequence=1)
    )


def test_first_record_must_create_an_admin():
    cluster = Cluster()
    assert "no admin yet" in cluster.rejection(User("ada", ("reader",)))
    assert "no admin yet" in cluster.rejection(Role("r", (Grant(("read",)),)))
    assert cluster.store.head.access == (0, 0, 0)
    cluster.set(ADMIN)
    assert cluster.store.head.access == (1, 1, 1)


def test_last_admin_cannot_be_removed():
    cluster = Cluster(ADMIN, User("ada", ("admin",)))
    cluster.store.apply(entry_body(cluster.writer.submit(write("k"))))
    assert "would be left with a non-expiring token" in cluster.rejection(
        User("root", deleted=True)
    )
    cluster.set(User("ada", ("admin",), (Token("t3", "c" * 64),)))
    # Both in one log entry: the second one is rejected.
    submissions = [
        cluster.writer.submit(system_operation(User(name, deleted=True)))
        for name in ("root", "ada")
    ]
    first, second = cluster.store.apply(entry_body(*submissions))[0]
    assert isinstance(first, Committed)
    assert "last admin cannot be removed" in second.message
    assert "last admin cannot be removed" in cluster.rejection(User("ada", ("reader",)))


def test_two_admins_cannot_be_removed_in_one_transaction():
    cluster = Cluster(ADMIN, User("ada", ("admin",)))
    deletions = User("root", deleted=True), User("ada", deleted=True)
    assert "cannot be combined with other operations" in cluster.rejection(*deletions)


def test_last_permanent_admin_token_cannot_be_removed_or_made_to_expire():
    cluster = Cluster(ADMIN)
    for tokens in ((), (EXPIRING,)):
        assert "a non-expiring token" in cluster.rejection(User("root", ("admin",), tokens))
    cluster.set(User("root", ("admin",), (EXPIRING, Token("t3", "c" * 64))))
    assert cluster.store.head.access[1:] == (1, 1)


def test_admins_may_rely_on_certificates_instead_of_tokens():
    cluster = Cluster(User("root", ("admin",)), User("ada", ("admin",)))
    assert isinstance(cluster.set(User("root", deleted=True)), Committed)


def test_role_must_exist_before_it_is_assigned():
    cluster = Cluster(ADMIN)
    assert "no role 'billing'" in cluster.rejection(User("ada", ("billing",)))
    cluster.set(Role("billing", (Grant(("read",), "default"),)))
    cluster.set(User("ada", ("billing",)))
    with cluster.store.view() as view:
        names = [record.name for record, _ in view.access_records()]
        assert names == ["billing", "ada", "root"]
        assert not list(view.namespaces())


def test_an_assigned_role_can_be_changed_and_a_user_with_its_name_removed():
    users = User("ada", ("billing",)), User("billing")
    cluster = Cluster(ADMIN, Role("billing", (Grant(("read",)),)), *users)
    for record in (Role("billing", (Grant(("write",)),)), User("billing", deleted=True)):
        submission = cluster.writer.submit(system_operation(record))
        ((result,),) = cluster.store.apply(entry_body(submission))
        assert isinstance(result, Committed), record


def test_assigned_role_cannot_be_removed():
    billing, deletion = Role("billing", (Grant(("read",)),)), Role("billing", deleted=True)
    cluster = Cluster(ADMIN, billing, User("ada", ("billing",)))
    assert "is assigned to ada; unassign" in cluster.rejection(deletion)
    submit = cluster.writer.submit
    # All in one log entry: the check must see its changes, not only stored rows.
    changes = User("zoe", ("billing",)), User("ada", deleted=True), deletion, User("zoe"), deletion
    results = cluster.store.apply(
        entry_body(*[submit(system_operation(record)) for record in changes])
    )[0]
    assert [isinstance(outcome, Committed) for outcome in results] == [
        True,
        True,
        False,
        True,
        True,
    ]
    assert "is assigned to zoe; unassign" in results[2].message
    assert "no role 'billing'" in cluster.rejection(User("ada", ("billing",)))


def test_grant_matches_names_literally():
    grant = Grant(("read",), "default", "billing")
    for agent, covered in (("billing", 1), ("billing-7", 1), ("bill", 0), ("Billing", 0), ("", 0)):
        assert grant.covers("read", "default", agent) == covered
    assert not grant.covers("read", "Default", "billing")
    assert not grant.covers("write", "default", "billing")
    exact = Grant(("read",), "default", "billing", exact=True)
    assert exact.covers("read", "default", "billing")
    assert not exact.covers("read", "default", "billing-7")
    assert not exact.covers("read", "default", "billing", exact=False)
    assert access.BUILT_IN["reader"][0].covers("read", "", "")
    assert not grant.covers("read", "", "")
