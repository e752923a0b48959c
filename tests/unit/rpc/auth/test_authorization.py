"""What a known caller may do: grants, revoked certificates, forwarded calls and open streams."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from statehouse._shared import x509
from statehouse_server.core import access
from statehouse_server.core.access import Access, Grant, Revocation, Role, Token, User
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.query_results import CursorRow
from statehouse_server.core.system_records import Cursor, Erasure, Fork, Label, Rule
from statehouse_server.rpc.auth.authentication import AccessController
from statehouse_server.rpc.auth.identity import FOR_CERTIFICATE, FOR_USER, HEADER
from statehouse_server.rpc.auth.permissions import Requirement, digest_of
from statehouse_server.status import Phase

from tests.helpers.certificates import CertificateAuthority
from tests.oracle.writing import read_range, system_operation, transaction, version_is, write

EXPIRY_US = 100
READ_A = [Requirement("read", "default", "a")]


def ada(*roles, expires_at_us=0):
    return User("ada", roles, (Token("t", digest_of("secret").hex(), expires_at_us),))


class Node:
    """A leader with an access controller, whose rules and clock the test sets."""

    phase = Phase.SERVING

    def __init__(self, *records, clients="both"):
        self.rules, self.now_us, self.members = Access(), 0, ["n1"]
        self.view = Mock()
        self.controller = AccessController(self, clients, lambda: self.now_us, Mock(), 0)
        if records:
            self.set(*records)

    def set(self, *records):
        changed = {access.operation_of(record).key: record for record in records}
        self.rules = Access(self.rules.changed_at + 1, {**self.rules.records, **changed})

    def access(self):
        return self.rules

    def applied(self):
        return nullcontext(self.view)

    def is_leader(self):
        return True

    def leader_silent_s(self):
        return 0

    def status(self):
        return SimpleNamespace(members=[SimpleNamespace(name=name) for name in self.members])

    def caller(self, certificate=b"", token="", headers=()):
        owner = x509.leaf_owner_and_not_before(certificate)[0] if certificate else ""
        if token:
            headers = [*headers, (HEADER, f"Bearer {token}")]
        context = SimpleNamespace(
            invocation_metadata=lambda: headers,
            peer=lambda: "ipv4:127.0.0.1:1",
            peer_identities=lambda: [f"statehouse://{owner}".encode()] if owner else [],
            auth_context=lambda: {"x509_pem_cert": [certificate]},
        )
        return asyncio.run(self.controller.caller(context))


@pytest.fixture(scope="module")
def certificates():
    authority = CertificateAuthority(None)
    owners = "user/ada", "user/bob", "user/admin", "node/n1"
    return {owner.partition("/")[2]: authority.make(owner).certificate for owner in owners}


def refusal(call, *arguments, **options):
    """Return the reason for which a call is refused, or None."""
    try:
        call(*arguments, **options)
    except RequestError as error:
        return error.reason
    return None


def caller_with(*grants):
    return Node(Role("own", grants), ada("own")).caller(token="secret")


def may_commit(caller, *operations, **options):
    reason = refusal(caller.authorize, transaction(*operations, sequence=1, **options))
    assert reason in (None, Reason.NOT_PERMITTED)
    return reason is None


@pytest.mark.parametrize(
    ("grant", "readable"),
    [
        (Grant(("read",), "default", "ab", exact=True), ["ab"]),
        (Grant(("read",), "default", "ab"), ["ab", "abc"]),
        (Grant(("read",), "default"), ["", "a", "ab", "abc", "b"]),
        (Grant(("read",), "def"), []),
        (Grant(("write", "erase", "operate"), "default"), []),
    ],
)
def test_a_grant_covers_only_its_verbs_namespace_and_agents(grant, readable):
    caller, names = caller_with(grant), ["", "a", "ab", "abc", "b"]
    for _ in range(2):  # The second answers come from a cache.
        assert [name for name in names if caller.may_read("default", name)] == readable
        assert not any(caller.may_read("other", name) for name in names)
    whole_prefixes = [name for name in names if caller.may_read_all_of("default", name)]
    assert whole_prefixes == ([] if grant.exact else readable)
    assert caller.may_read_any_of("default") == bool(readable)


def test_reading_an_agent_does_not_allow_writing_it():
    caller = caller_with(Grant(("read",), "default"))
    assert caller.may_read("default", "a")
    assert not may_commit(caller, write("k"))
    assert not may_commit(caller)


def test_a_merge_label_needs_permission_to_read_its_source_but_an_ordinary_key_does_not():
    caller = caller_with(Grant(("read", "write"), "default", "a", exact=True))
    assert not may_commit(caller, system_operation(Label("merged/b", 1)))
    assert may_commit(caller, system_operation(Label("merged/b", 0)))
    assert may_commit(caller, write("merged/b"), ranges=[read_range("")])


def test_every_part_of_a_transaction_is_authorized():
    caller, own = caller_with(Grant(("read", "write"), "default", "a", exact=True)), write("k")
    assert may_commit(caller, own)
    assert may_commit(caller, own, preconditions=[version_is("k", 1)], ranges=[read_range("")])
    assert not may_commit(caller, own, write("k", agent="b"))
    assert not may_commit(caller, own, write("k", namespace="other"))
    assert not may_commit(caller, own, preconditions=[version_is("k", 1, agent="b")])
    assert not may_commit(caller, own, ranges=[read_range("", agent="b")])
    assert may_commit(caller, system_operation(Label("merged/a", 1)))
    for record in (Fork("b", 1), Erasure(key="k"), Rule("a", versions=1), ada("admin")):
        assert not may_commit(caller, system_operation(record)), record


@pytest.mark.parametrize(
    ("owner", "agents", "is_allowed"),
    [("ada", "a", True), ("", "a", True), ("bob", "a", False), ("bob", "", True)],
)
@pytest.mark.parametrize("is_deleted", [False, True])
def test_another_users_cursor_takes_the_whole_namespace(owner, agents, is_allowed, is_deleted):
    node = Node(Role("own", (Grant(("read", "write"), "default", agents),)), ada("own"))
    node.view.cursor.return_value = CursorRow("c", 1, "a", "", 1, 1, True)
    node.view.cursor_owner.return_value = owner
    change = system_operation(Cursor("c", 2, "a", deleted=is_deleted))
    assert may_commit(node.caller(token="secret"), change) == is_allowed


def test_a_cursor_on_an_unreadable_agent_cannot_be_deleted():
    node = Node(Role("own", (Grant(("read", "write"), "default", "a"),)), ada("own"))
    node.view.cursor.return_value = CursorRow("c", 1, "secret", "", 1, 1, True)
    node.view.cursor_owner.return_value = ""
    deletion = system_operation(Cursor("c", 0, deleted=True))
    assert not may_commit(node.caller(token="secret"), deletion)


def test_an_open_stream_ends_when_its_token_expires():
    node = Node(ada("reader", expires_at_us=EXPIRY_US))
    caller = node.caller(token="secret")
    caller.require(READ_A)
    node.now_us = EXPIRY_US - 1
    assert refusal(caller.recheck) is None
    assert node.controller.is_authenticated("Bearer secret", b"")
    node.now_us = EXPIRY_US
    assert refusal(caller.recheck) is Reason.NOT_AUTHENTICATED
    assert not caller.may_read("default", "a")
    assert not node.controller.is_authenticated("Bearer secret", b"")


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (User("bob"), None),
        (Role("own"), Reason.NOT_PERMITTED),
        (ada(), Reason.NOT_PERMITTED),
        (User("ada", ("own",)), Reason.NOT_AUTHENTICATED),
    ],
    ids=["other user", "grant removed", "role removed", "token revoked"],
)
def test_a_change_of_the_rules_reaches_open_streams_and_new_calls(change, reason):
    node = Node(Role("own", (Grant(("read",)),)), ada("own"))
    streams = [node.caller(token="secret") for _ in range(2)]  # The second one from the cache.
    for stream in streams:
        stream.require(READ_A)
    node.set(change)
    assert [refusal(stream.recheck) for stream in streams] == [reason, reason]
    assert refusal(lambda: node.caller(token="secret").require(READ_A)) is reason


def test_a_certificate_does_not_make_up_for_a_wrong_token(certificates):
    node = Node(ada("reader"))
    assert node.caller(certificates["ada"]).may_read("default", "a")
    assert refusal(node.caller, certificates["ada"], "wrong") is Reason.NOT_AUTHENTICATED
    assert refusal(node.caller) is Reason.NOT_AUTHENTICATED


def test_only_the_configured_kind_of_credential_counts(certificates):
    by_token, by_certificate = (
        Node(ada("reader"), clients=clients) for clients in ("tokens", "certificates")
    )
    assert refusal(by_token.caller, certificates["ada"]) is Reason.NOT_AUTHENTICATED
    assert refusal(by_certificate.caller, token="secret") is Reason.NOT_AUTHENTICATED


def test_the_certificate_of_a_stranger_or_a_node_grants_nothing(certificates):
    node = Node(ada("reader"))
    for name in ("bob", "n1"):
        assert refusal(node.caller(certificates[name]).require, READ_A) is Reason.NOT_PERMITTED
    known = [
        name for name, pem in certificates.items() if node.controller.is_authenticated("", pem)
    ]
    assert known == ["ada", "n1"]


def test_a_revocation_stops_only_the_certificates_that_it_names(certificates):
    certificate = certificates["ada"]
    issued_s = int(x509.leaf_owner_and_not_before(certificate)[1].timestamp())
    for revocation, is_revoked in [
        (Revocation(x509.serial(certificate)), True),
        (Revocation(x509.serial(certificates["bob"])), False),
        (Revocation(owner="user/ada", issued_before_s=issued_s + 1), True),
        (Revocation(owner="user/ada", issued_before_s=issued_s), False),
        (Revocation(owner="user/bob", issued_before_s=issued_s + 1), False),
    ]:
        node = Node(ada("reader"))
        stream = node.caller(certificate)
        stream.require(READ_A)
        node.set(revocation)
        assert refusal(stream.recheck) is (Reason.NOT_AUTHENTICATED if is_revoked else None)
        assert node.controller.is_authenticated("", certificate) != is_revoked


def test_only_a_member_acts_for_a_user_and_only_with_that_users_permissions(certificates):
    node = Node(ada("reader"), User("bob"))
    headers = node.caller(certificates["ada"]).credentials()
    assert [name for name, _ in headers] == [FOR_USER, FOR_CERTIFICATE]
    assert refusal(node.caller, certificates["bob"], headers=headers) is Reason.NOT_AUTHENTICATED
    forwarded = node.caller(certificates["n1"], headers=headers)
    forwarded.require(READ_A)
    assert not may_commit(forwarded, write("k"))
    node.set(Revocation(x509.serial(certificates["ada"])))
    assert refusal(forwarded.recheck) is Reason.NOT_AUTHENTICATED
    node.members = ["n2"]
    assert refusal(forwarded.recheck) is Reason.NOT_READY
    assert refusal(node.caller, certificates["n1"], headers=headers) is Reason.NOT_READY


def test_a_call_with_a_token_is_forwarded_with_that_token_and_its_user():
    headers = Node(ada("reader")).caller(token="secret").credentials()
    assert headers == ((HEADER, "Bearer secret"), (FOR_USER, "ada"))


def test_without_users_only_admin_administers_and_must_first_make_itself_one(certificates):
    node = Node(clients="certificates")
    admin, other = node.caller(certificates["admin"]), node.caller(certificates["ada"])
    assert may_commit(other, write("k"))
    assert not may_commit(other, system_operation(ada("admin")))
    assert may_commit(admin, system_operation(User("admin", ("admin",))))
    promotion = transaction(system_operation(ada("admin")), sequence=1)
    assert refusal(admin.authorize, promotion) is Reason.INVALID_ARGUMENT
