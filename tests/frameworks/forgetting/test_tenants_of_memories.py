"""A version of a memory records its writer's tenant, which counts once its thread is gone."""

import json
import re
from contextlib import suppress
from uuid import UUID, uuid4

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.forgetting import (
    ExportIncompleteError,
    ForgetIncompleteError,
    export_customer,
    forget,
)
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from statehouse import InvalidRequestError
from tests.fixtures import clients
from tests.frameworks.support.forget_support import write_in_run
from tests.helpers.gateway import running_gateway

A_UUID = UUID(int=7 << 100)
SEVEN = {"user_id": "7"}
ACME, GLOBEX = (SEVEN | {"tenant": tenant} for tenant in ("acme", "globex"))


client = clients.in_new_namespace


@pytest.fixture
def copied(client, tmp_path):
    def copied(**request):
        file = tmp_path / f"{uuid4().hex}.jsonl"
        with suppress(ExportIncompleteError):
            export_customer(client, file, **request)
        return sorted(re.findall(r"marker-(\w+)", file.read_text("utf-8")))

    return copied


def write(client, name, metadata, thread=None):
    folder = ("notes", str(metadata["user_id"]))
    write_in_run(client, thread or name, folder, f"marker-{name}", key=name, **metadata)


def write_and_expire(client, name, metadata):
    write(client, name, metadata)
    client.erase(name, everything=True, remove=True, timeout=0)


def stored(client):
    return sorted(item.key for item in StatehouseStore(client).search(("notes",)))


@pytest.mark.parametrize("write_own", [write, write_and_expire])
def test_an_id_that_another_tenant_has_only_in_a_memory_is_refused(client, copied, write_own):
    write_and_expire(client, "globex", GLOBEX)
    write_own(client, "acme", ACME)
    with pytest.raises(InvalidRequestError, match="tenant=acme, tenant=globex"):
        copied(metadata=SEVEN)
    with pytest.raises(InvalidRequestError, match="tenant=acme, tenant=globex"):
        forget(client, metadata=SEVEN, memories=["notes/7"], reason="request")
    assert stored(client) == ["acme", "globex"]


@pytest.mark.parametrize("write_own", [write, write_and_expire])
@pytest.mark.parametrize("folders", [[], ["notes/7"]])
def test_a_request_takes_only_its_tenants_memories(client, copied, write_own, folders):
    write_and_expire(client, "globex", GLOBEX)
    write_own(client, "acme", ACME)
    assert "globex" not in copied(metadata=ACME, memories=folders)
    assert copied(metadata=ACME) == ["acme"]
    with pytest.raises(ForgetIncompleteError, match="undecided"):
        forget(client, metadata=ACME, memories=folders, reason="request")
    forget(client, metadata=ACME, erase=["notes/7"], keep=["notes/7/globex"], reason="request")
    assert stored(client) == ["globex"]


@pytest.mark.parametrize("thread", ["own", "globex"], ids=["another thread id", "its id reused"])
@pytest.mark.parametrize("folders", [[], ["notes/7"]])
def test_a_customer_without_a_tenant_gets_no_tenants_memory(client, copied, folders, thread):
    write_and_expire(client, "globex", GLOBEX)
    write(client, "own", SEVEN, thread)
    assert copied(metadata=SEVEN, memories=folders) == ["own"]
    for _ in range(2):
        with pytest.raises(ForgetIncompleteError, match="undecided"):
            forget(client, metadata=SEVEN, memories=folders, erase=["notes/7"], reason="request")
        assert stored(client) == ["globex"]


def test_a_folder_alone_is_not_taken_from_several_tenants(client):
    write_and_expire(client, "globex", GLOBEX)
    write_and_expire(client, "acme", ACME)
    with pytest.raises(ForgetIncompleteError) as raised:
        forget(client, memories=["notes/7"], reason="request")
    (item,) = raised.value.report.proposed
    assert item.other_writers == ("tenant=acme", "tenant=globex")
    assert stored(client) == ["acme", "globex"]


def test_one_person_in_two_tenants_is_forgotten_with_a_request_for_each(client):
    write_and_expire(client, "globex", GLOBEX)
    write(client, "acme", ACME)
    forget(client, metadata=GLOBEX, erase=["notes/7"], keep=["notes/7/acme"], reason="request")
    assert stored(client) == ["acme"]
    forget(client, metadata=ACME, memories=["notes/7"], reason="request")
    pages = client.find_text(["marker", "tenant=globex", "tenant=acme"], history=True)
    assert [match for page in pages for match in page.matches] == []


@pytest.mark.parametrize("write_second", [write, write_and_expire])
@pytest.mark.parametrize(
    ("first", "second", "named"),
    [
        (SEVEN, SEVEN, SEVEN),
        (ACME, ACME, SEVEN),
        (ACME, ACME, ACME),
        (ACME | {"workspace": "a"}, ACME | {"workspace": "b"}, ACME),
        (ACME | {"user_id": A_UUID}, GLOBEX | {"user_id": A_UUID}, {"user_id": str(A_UUID)}),
    ],
)
def test_one_customers_memories_need_no_decision(
    client, copied, write_second, first, second, named
):
    write_and_expire(client, "a", first)
    write_second(client, "b", second)
    folder = f"notes/{named['user_id']}"
    assert copied(metadata=named) == ["a", "b"]
    is_one_tenant = first.get("workspace") == second.get("workspace")
    assert bool(forget(client, memories=[folder], dry_run=True).selected) == is_one_tenant
    forget(client, metadata=named, memories=[folder], reason="request")
    assert stored(client) == []


def test_a_repeat_still_knows_that_the_erased_threads_had_the_tenant(client):
    write_and_expire(client, "old", ACME)
    write_in_run(client, "new", ("cases",), "text", **ACME)
    with pytest.raises(ForgetIncompleteError, match="undecided"):
        forget(client, metadata=SEVEN, erase=["cases/note"], reason="request")
    forget(client, metadata=SEVEN, memories=["notes/7"], reason="request")
    assert stored(client) == []


@pytest.mark.parametrize("has_saver", [True, False])
@pytest.mark.parametrize(
    ("settings", "context", "expected"),
    [
        (SEVEN | {"orgId": A_UUID, "workspace": 3}, None, (f"orgId={A_UUID}", "workspace=3")),
        ({}, ACME, ("tenant=acme",)),
        (SEVEN, {"tenant": "acme"}, ("tenant=acme",)),
        (ACME, {"tenant": "globex"}, ("tenant=acme",)),
        (SEVEN, {"workspace": "/srv/1"}, ("context.workspace=/srv/1",)),
        ({"tenant": "acme"}, None, ()),
    ],
)
def test_a_version_has_the_tenant_of_its_user(client, has_saver, settings, context, expected):
    def remember(state, store):
        store.put(("notes",), "note", {})

    graph = StateGraph(MessagesState).add_node(remember).add_edge(START, "remember")
    app = graph.compile(has_saver and StatehouseSaver(client), store=StatehouseStore(client))
    config = {"configurable": {"thread_id": "t", **settings}}
    app.invoke({"messages": ["Hi"]}, config)
    app.invoke({"messages": ["Hi"]}, config, context=context)
    versions = client.tooling.find_memories(agent_id="store/notes")
    assert max(versions, key=lambda version: version.commit_ts).tenants == expected


def test_the_gateway_records_the_user_and_the_tenant(url, client, copied):
    with running_gateway(url) as served:
        gateway = served._replace(namespace=client.namespace)
        for metadata in (ACME, GLOBEX):
            name = metadata["tenant"]
            value = json.dumps({"text": f"marker-{name}"})
            put = {"op": "put", "namespace": ["notes", "7"], "key": name, "value": value}
            body = {"operations": [put], "step": {"thread_id": name, "run_metadata": metadata}}
            assert gateway.request("langgraph/store/batch", body).status == 200
    assert copied(metadata=ACME) == ["acme"]
