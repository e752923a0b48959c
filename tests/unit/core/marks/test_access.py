"""Users and roles: their form, and what would leave nobody to change them."""

from __future__ import annotations

import pytest
from msgspec import structs
from statehouse_server.core import system_records
from statehouse_server.core.errors import Reason
from statehouse_server.core.model import Committed, Kind, Operation
from statehouse_server.core.system_records import access
from statehouse_server.core.system_records.access import (
    NAMESPACE,
    Grant,
    Quota,
    Revocation,
    Role,
    Token,
    User,
)

from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import Writer, group, mark, transaction, write

LASTING, ENDING = Token("t1", "a" * 64), Token("t2", "b" * 64, 9)
ADMIN = User("root", ("admin",), (LASTING,))
MARKS = [
    ADMIN,
    User("ada"),
    User("ada", ("reader", "writer"), (LASTING, ENDING)),
    User("ada", deleted=True),
    Role("billing", (Grant(("read", "write"), "default", "billing-"), Grant(("read",)))),
    Role("billing", deleted=True),
    Role("slow", quota=Quota(commits_per_s=10, followers=2)),
    Role("billing", (Grant(("read",)),), quota=Quota(bytes_per_s=1)),
    Revocation("1f"),
    Revocation(owner="user/ada", began_before_s=1_700_000_000),
    Revocation(owner="node/n1", deleted=True),
]


class Cluster:
    """A store that is told about users and roles, one after the other."""

    def __init__(self, *begin):
        self.store, self.writer = MemoryStore(), Writer()
        for one in begin:
            assert isinstance(self.set(one), Committed)

    def set(self, *some):
        return self.store.apply(group(self.writer.submit(*map(mark, some))))[0][0]

    def refusal(self, *some):
        answer = self.set(*some)
        assert answer.reason == Reason.INVALID_ARGUMENT
        return answer.message


@pytest.mark.parametrize("one", MARKS, ids=repr)
def test_users_and_roles_are_read_as_they_were_recorded(one):
    made = mark(one)
    assert (
        system_records.decode_system_record(made.agent_id, made.key, made.kind, made.value) == one
    )
    assert system_records.fault_of(transaction(made, sequence=1)) is None


@pytest.mark.parametrize(
    ("one", "fault"),
    [
        (User("a b"), "no valid name"),
        (User("node/n1"), "no valid name"),
        (User("x" * 64), "no valid name"),
        (User("a", ("writer", "reader")), "in the order of their names"),
        (User("a", ("reader", "reader")), "each role once"),
        (User("a", (), (Token("t", "secret"),)), "is none"),
        (User("a", (), (LASTING, LASTING)), "one token twice"),
        (Role("admin", (Grant(("read",)),)), "built in"),
        (Role("r"), "0 grants"),
        (Role("r", (Grant(("own",), "n"),)), "grant verbs out of read"),
        (Role("r", (Grant(("admin",)),)), "only the role admin"),
        (Role("r", quota=Quota(reads_per_s=-1)), "must lie between"),
        (Revocation(owner="zoe", began_before_s=9), "no number of a certificate"),
        (Revocation(owner="user/ada"), "needs a second"),
        (Revocation(owner="user/a/b", began_before_s=9), "no number of a certificate"),
    ],
    ids=repr,
)
def test_what_makes_no_sense_is_refused(one, fault):
    assert fault in Cluster(ADMIN).refusal(one)


def test_users_are_kept_in_their_own_place_only():
    made = mark(ADMIN)
    elsewhere = Operation("default", made.agent_id, made.key, made.kind, made.value)
    assert "is kept there" in system_records.fault_of(transaction(elsewhere, sequence=1))
    inside = Operation(NAMESPACE, "a", system_records.LABEL + "l", Kind.JSON.value, b"1")
    assert "is kept there" in system_records.fault_of(transaction(inside, sequence=1))


def test_the_first_rule_makes_an_admin():
    cluster = Cluster()
    assert "no admin yet" in cluster.refusal(User("ada", ("reader",)))
    assert "no admin yet" in cluster.refusal(Role("r", (Grant(("read",)),)))
    assert cluster.store.head.access == (0, 0, 0)
    cluster.set(ADMIN)
    assert cluster.store.head.access == (1, 1, 1)


def test_the_last_admin_cannot_go():
    cluster = Cluster(ADMIN, User("ada", ("admin",)))
    cluster.store.apply(group(cluster.writer.submit(write("k"))))
    assert "would be left with a token" in cluster.refusal(User("root", deleted=True))
    cluster.set(User("ada", ("admin",), (Token("t3", "c" * 64),)))
    # Both at once: the second one comes too late.
    ends = [cluster.writer.submit(mark(User(name, deleted=True))) for name in ("root", "ada")]
    first, second = cluster.store.apply(group(*ends))[0]
    assert isinstance(first, Committed)
    assert "last admin cannot go" in second.message
    assert "last admin cannot go" in cluster.refusal(User("ada", ("reader",)))


def test_two_admins_cannot_go_in_one_transaction():
    cluster = Cluster(ADMIN, User("ada", ("admin",)))
    both = User("root", deleted=True), User("ada", deleted=True)
    assert "comes with other operations" in cluster.refusal(*both)


def test_the_last_token_of_all_admins_cannot_go_by_itself_or_by_hand():
    cluster = Cluster(ADMIN)
    for tokens in ((), (ENDING,)):
        assert "a token that lasts" in cluster.refusal(User("root", ("admin",), tokens))
    cluster.set(User("root", ("admin",), (ENDING, Token("t3", "c" * 64))))
    assert cluster.store.head.access[1:] == (1, 1)


def test_admins_without_tokens_have_certificates():
    cluster = Cluster(User("root", ("admin",)), User("ada", ("admin",)))
    assert isinstance(cluster.set(User("root", deleted=True)), Committed)


def test_a_role_is_made_before_it_is_given():
    cluster = Cluster(ADMIN)
    assert "no role 'billing'" in cluster.refusal(User("ada", ("billing",)))
    cluster.set(Role("billing", (Grant(("read",), "default"),)))
    cluster.set(User("ada", ("billing",)))
    with cluster.store.view() as view:
        found = [one.name for one, _ in view.access_records()]
        assert found == ["billing", "ada", "root"]
        assert not list(view.namespaces())


def test_a_role_that_somebody_has_stays():
    billing, gone = Role("billing", (Grant(("read",)),)), Role("billing", deleted=True)
    cluster = Cluster(ADMIN, billing, User("ada", ("billing",)))
    assert "is that of ada; give" in cluster.refusal(gone)
    submit = cluster.writer.submit
    # All in one group: what it has changed counts, not what is stored.
    changes = User("zoe", ("billing",)), User("ada", deleted=True), gone, User("zoe"), gone
    answers = cluster.store.apply(group(*[submit(mark(one)) for one in changes]))[0]
    assert [isinstance(one, Committed) for one in answers] == [True, True, False, True, True]
    assert "is that of zoe; give" in answers[2].message
    assert "no role 'billing'" in cluster.refusal(User("ada", ("billing",)))


def test_at_an_earlier_level_a_role_goes_as_earlier_releases_let_it():
    billing, gone = Role("billing", (Grant(("read",)),)), Role("billing", deleted=True)
    cluster = Cluster()
    changes = ADMIN, billing, User("ada", ("billing",)), gone
    early = group(*[cluster.writer.submit(mark(one)) for one in changes])
    (answers,) = cluster.store.apply(structs.replace(early, level=4))
    assert all(isinstance(one, Committed) for one in answers)


def test_an_entry_of_an_earlier_level_has_no_users():
    store, writer = MemoryStore(), Writer()
    early = group(writer.submit(mark(ADMIN)))
    early = type(early)(early.committed_at_us, early.submissions, 2, early.seed)
    assert "feature level" in store.apply(early)[0][0].message
    assert store.head.commit_ts == 0


def test_a_grant_counts_by_the_letter():
    grant = Grant(("read",), "default", "billing")
    for agent, covered in (("billing", 1), ("billing-7", 1), ("bill", 0), ("Billing", 0), ("", 0)):
        assert grant.covers("read", "default", agent) == covered
    assert not grant.covers("read", "Default", "billing")
    assert not grant.covers("write", "default", "billing")
    only = Grant(("read",), "default", "billing", exact=True)
    assert only.covers("read", "default", "billing")
    assert not only.covers("read", "default", "billing-7")
    assert not only.covers("read", "default", "billing", exact=False)
    assert access.BUILT_IN["reader"][0].covers("read", "", "")
    assert not grant.covers("read", "", "")
