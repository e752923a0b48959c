"""A chat's steps are run again on what they saw."""

import asyncio

import pytest
from statehouse.errors import RerunError
from statehouse.integrations.chat import AsyncChat, Chat

from tests.fixtures import nodes

server = nodes.server
"""A test reads its commit number, so no test here may leave a lease or a TTL that could expire."""


@pytest.fixture
def client(server, agent_id):
    with server.client(namespace=agent_id) as connected:
        connected.put("policy", "limit", 100)
        connected.put("memory", "roof", "hail on the roof")
        yield connected


def answer(chat, step, meanwhile=lambda: None):
    seen = [len(chat.messages()), step.get("policy", "limit")]
    seen.append([hit.key for hit in step.search("memory", "hail")])
    seen.append([hit.key for hit in step.search("notes", "fraud")])
    meanwhile()
    step.append({"role": "assistant", "content": repr(seen), "photo": b"\x00"})
    step.increment("stats", "answers")
    return seen


def changed_keys(run):
    return [change.key for diff in run.diffs for change in diff.keys]


@pytest.mark.parametrize("earlier_count", [0, 1])
def test_a_step_gets_its_reads_and_messages_although_all_changed(client, earlier_count):
    def meanwhile():
        client.put("policy", "limit", 5)
        client.put("memory", "car", "hail on the car")
        client.put("notes", "ada", "fraud")
        Chat("c", client).append({"role": "user", "content": "Hello?"})

    chat = Chat("c", client, metadata={"user_id": "ada"})
    for _ in range(earlier_count):
        chat.append({"role": "user", "content": "Hi"})
    with chat.step() as step:
        seen = answer(chat, step, meanwhile)
    commits, head = [step.result.commit_ts], client.head()

    (run,) = chat.rerun(commits, lambda step, _: answer(chat, step))
    assert run.result == seen == [earlier_count, 100, ["roof"], []]
    assert (run.diffs, run.unrecorded) == ((), ())

    replace = {("policy", "limit"): 7}
    (run,) = chat.rerun(commits, lambda step, _: answer(chat, step), replace=replace)
    assert changed_keys(run) == step.result.keys
    assert client.head() == head


def test_added_and_dropped_messages_differ_and_nothing_is_committed(client):
    chat, message = Chat("c", client), {"role": "user", "content": "Hi"}
    commits = [chat.append(message).commit_ts]
    for count, kinds in ((0, ["removed"]), (1, []), (2, ["added"])):
        (run,) = chat.rerun(commits, lambda step, _, count=count: step.append(*[message] * count))
        assert [change.kind for diff in run.diffs for change in diff.keys] == kinds

    (committing,) = chat.rerun(commits, lambda step, _: (step.append(message), step.commit()))
    (foreign,) = Chat("other", client).rerun(commits, lambda step, _: step.append(message))
    (appending,) = chat.rerun(commits, lambda *_: chat.append(message))
    assert "tried to write to chat/c" in str(appending.error)
    assert isinstance(committing.error, RerunError)
    assert isinstance(foreign.error, RerunError)
    assert chat.messages() == [message]


def test_asyncio_with_messages_that_were_read_before_the_step(server, client):
    async def main():
        async with AsyncChat("c", server.url, namespace=client.namespace) as chat:
            await chat.append({"role": "user", "content": "Hi"})
            count = len(await chat.messages())
            Chat("c", client).append({"role": "user", "content": "Hello?"})
            async with chat.step() as step:
                step.append({"role": "assistant", "content": str(count)})

            async def again(step, _):
                step.append({"role": "assistant", "content": str(len(await chat.messages()))})

            return await chat.rerun([step.result.commit_ts], again)

    (run,) = asyncio.run(main())
    assert (run.diffs, run.unrecorded) == ((), ())
