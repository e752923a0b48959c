"""Whose a thread or a memory is, as tables of evidence and verdicts."""

from uuid import UUID

import pytest
from statehouse.conversations._decoding.tagging import Labels, grouped
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.conversations.ids import is_unique
from statehouse.forgetting._customer.identity import Identity
from statehouse.forgetting._customer.items import Address
from statehouse.forgetting._customer.ownership import Label, Memory, decide
from statehouse.forgetting._customer.thread_history import ThreadHistory
from statehouse.memories.store_layout import memory_address
from statehouse.models.memories import MemoryVersion

from statehouse import InvalidRequestError

LONG = "user_2NNEqL2nrIRdJ194ndJqAHwEfxC"
LABELS = {"acme": Label(is_tenant=True), "globex": Label(is_tenant=True), "8": Label(is_user=True)}


def pairs_in(text):
    return [tuple(condition.split("=")) for condition in text.split()]


def thread(text):
    """Return a thread with this metadata. A `?` follows a tenant that came with a clerk."""
    values = grouped(pairs_in(text.replace("?", "")))
    of_clerks = {(name, value[:-1]) for name, value in pairs_in(text) if value.endswith("?")}
    labels = Labels.of_attributes(values)
    return ThreadHistory(values=values, last_labels=labels, of_clerks=frozenset(of_clerks))


def version(text):
    """Return a version that records the user and the tenants in a text, from the thread `t`."""
    user, *tenants = text.split() or [""]
    users, threads = ((user,), ("t",)) if user else ((), ())
    return MemoryVersion("store/any", ":any", 1, True, threads, "", users, tuple(tenants))


def customer(request, threads=(), versions=()):
    """Return who a request means. The first of the threads with the id is `t`."""
    agents = {"t" + "'" * index: thread(text).values for index, text in enumerate(threads)}
    return Identity(ThreadFilter(where=tuple(request.split())), agents, list(versions))


@pytest.mark.parametrize(
    ("request_", "metadata", "owner", "others"),
    [
        ("user_id=7", "user_id=7", "own", ""),
        ("user_id=7", "langfuse_user_id=7 org=acme", "own", ""),
        ("user_id=7", "user_id=8", "other", "user_id=8"),
        ("user_id=7", "user_id=7 user_id=8", "own", "user_id=8"),
        ("user_id=7", "org=acme", "other", ""),
        ("org=acme user_id=7", "user_id=7 org=acme", "own", ""),
        ("org=acme user_id=7", "user_id=7 org=globex", "other", "org=globex"),
        ("org=acme user_id=7", "user_id=7 org=acme org=globex", "own", "org=globex"),
        ("org=acme user_id=7", "user_id=7", "proposed", ""),
        ("org=acme user_id=7", "user_id=7 tenant=globex", "proposed", ""),
        ("org=acme user_id=7", "user_id=7 org=acme?", "own", ""),
        ("org=acme user_id=7", "user_id=7 org=help?", "proposed", "org=help"),
        ("org=acme user_id=7", "user_id=7 org=globex org=help?", "other", "org=globex org=help"),
        ("org=acme user_id=7", "user_id=8 org=acme?", "other", "user_id=8"),
        ("team=a user_id=7", "user_id=7 team=b", "other", "team=b"),
        ("team=a user_id=7", "user_id=7 team=a team=b", "own", "team=b"),
        ("team=a user_id=7", "user_id=7", "proposed", ""),
        (f"org=acme user_id={LONG}", f"user_id={LONG} org=globex", "other", "org=globex"),
        ("account=7", "account=7 user_id=8", "own", ""),
        ("account=7", "account=8", "other", "account=8"),
        ("account=7", "user_id=8", "other", "user_id=8"),
    ],
)
def test_whose_a_thread_is(request_, metadata, owner, others):
    verdict = decide(customer(request_), thread(metadata))
    assert (verdict.owner, list(verdict.others)) == (owner, pairs_in(others))


GONE = None


@pytest.mark.parametrize(
    ("request_", "name", "recorded", "its_thread", "expected"),
    [
        # Its name.
        ("user_id=ada", "notes/ada/k", "", GONE, "own"),
        ("user_id=ada", "notes/ada", "", GONE, "proposed"),
        ("user_id=ada", "notes/ada", "ada", GONE, "own"),
        ("user_id=ada", "cases/k", "ada", GONE, "proposed"),
        ("user_id=ada", "8/ada/k", "", GONE, "proposed"),
        ("user_id=ada", "globex/ada/k", "", GONE, "proposed"),
        ("user_id=7", "orders/7/k", "", GONE, "proposed"),
        ("org=acme user_id=7", "acme/7/k", "", GONE, "own"),
        ("org=acme user_id=ada", "notes/ada/k", "", GONE, "proposed"),
        # Another user wrote it.
        ("user_id=7", "notes/7/k", "8", GONE, "proposed"),
        ("user_id=7", "notes/7/8/k", "8", GONE, "other"),
        ("user_id=ada", "notes/ada/8/k", "8", GONE, "proposed"),
        # It records a tenant.
        ("org=acme user_id=7", "notes/7/k", "7 org=acme", GONE, "own"),
        ("org=acme user_id=7", "notes/7/k", "7 org=globex", GONE, "proposed"),
        ("org=acme user_id=7", "globex/7/k", "7 org=globex", GONE, "other"),
        ("org=acme user_id=7", "cases/k", "7 org=globex", GONE, "other"),
        ("user_id=7", "notes/7/k", "7 org=globex", "user_id=7", "unknown tenant"),
        # It records a clerk's.
        ("org=acme user_id=7", "notes/7/k", "7 context.org=acme", GONE, "own"),
        ("org=acme user_id=7", "cases/k", "7 context.org=help", GONE, "proposed"),
        ("org=acme user_id=7", "help/7/k", "7 context.org=help", GONE, "proposed"),
        ("org=acme user_id=7", "cases/k", "7 context.org=acme", "user_id=7 org=globex", "other"),
        # Only its thread has the tenant.
        ("team=a user_id=7", "notes/7/k", "7", "user_id=7 team=a", "own"),
        ("team=a user_id=7", "cases/k", "7", "user_id=7 team=b", "other"),
        ("team=a user_id=7", "notes/7/k", "7", "user_id=7", "unknown tenant"),
        ("team=a user_id=7", "notes/7/k", "7", GONE, "unknown tenant"),
        ("team=a user_id=7", "a/7/k", "7", GONE, "own"),
        ("org=acme user_id=7", "cases/k", "7", "user_id=7 org=help?", "proposed"),
        # The id is unique, or the workspace a directory.
        (f"user_id={LONG}", f"notes/{LONG}", f"{LONG} org=globex", f"user_id={LONG}", "own"),
        (f"org=acme user_id={LONG}", "cases/k", f"{LONG} org=globex", GONE, "other"),
        (f"team=a user_id={LONG}", f"notes/{LONG}/k", LONG, GONE, "unknown tenant"),
        ("user_id=7", "notes/7/k", "7 context.workspace=/a", "user_id=7", "own"),
        ("workspace=/b user_id=7", "notes/7/k", "7 context.workspace=/a", GONE, "proposed"),
    ],
)
def test_whose_a_memory_is(request_, name, recorded, its_thread, expected):
    threads = [] if its_thread is GONE else [its_thread]
    identity = customer(request_, threads, [version(recorded)])
    agent_id, key = memory_address(name)
    memory = Memory(
        Address(agent_id, key=key),
        identity.written,
        threads={"t": [decide(identity, thread(text)) for text in threads]},
        labels={label: LABELS.get(label, Label()) for label in name.split("/")},
    )
    verdict = decide(identity, memory)
    assert ("unknown tenant" if verdict.is_tenant_unknown else verdict.owner) == expected


@pytest.mark.parametrize(
    ("request_", "threads", "versions", "is_refused"),
    [
        ("user_id=7", ["org=acme", "org=help?"], [], True),
        ("user_id=7", ["org=acme"], ["7 context.org=help"], True),
        ("user_id=7", [], ["7 workspace=/a", "7 workspace=/b"], True),
        ("user_id=7", [], ["7 context.workspace=/a", "7 context.workspace=/b"], False),
        ("user_id=7", [], ["7 context.workspace=a", "7 context.workspace=b"], True),
        ("user_id=7", [], ["7 context.org=/a", "7 context.org=/b"], True),
        ("team=a user_id=7", ["team=b org=globex", "team=a org=acme"], ["7 org=globex"], False),
        ("team=a user_id=7", ["team=a org=globex", "team=a org=acme"], [], True),
        (f"user_id={LONG}", ["org=acme", "org=globex"], [], False),
    ],
)
def test_which_requests_are_ambiguous(request_, threads, versions, is_refused):
    identity = customer(request_, threads, map(version, versions))
    if is_refused:
        with pytest.raises(InvalidRequestError, match="several tenants"):
            identity.reject_if_ambiguous()
    else:
        identity.reject_if_ambiguous()


@pytest.mark.parametrize(
    ("user_id", "expected"),
    [
        ("1b4e28ba-2fa1-11d2-883f-0016d3cca427", True),
        ("1b4e28ba2fa111d2883f0016d3cca427", True),
        (LONG, True),
        ("507f1f77bcf86cd799439011", True),
        ("auth0|5f7c8ec7c33c6c004bbafe82", True),
        ("01ARZ3NDEKTSV4RRFFQ69G5FAV", True),
        ("7", False),
        ("a1b2c3d4e5", False),
        ("123456789012345678901234", False),
        ("CUST00000000000000000042", False),
        ("Org1Team2User0000000007", False),
        ("7".zfill(32), False),
        (str(UUID(int=7)), False),
        ("AdaKingOfLovelace1815", False),
        ("ada.king.of.lovelace.1815@example.com", False),
    ],
)
def test_which_ids_are_unique(user_id, expected):
    assert is_unique(user_id) == expected
