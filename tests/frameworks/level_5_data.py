"""Writes and reads the integration data in the tests/data/level-5 fixture.

Each class uses one integration in its own namespace. `write` ran once, at commit 868b382c. `read`
returns what the integration reads. `resume` continues the old data and checks the result.
"""

import json
from contextlib import asynccontextmanager

import openai
from google.adk.events import Event, EventActions
from google.genai import types
from langchain_core.outputs import Generation
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, interrupt
from pydantic_ai import Agent
from pydantic_ai.conversation import Conversation
from pydantic_ai.messages import ModelResponse, TextPart
from pydantic_ai.models.function import FunctionModel
from statehouse.integrations.anthropic_memory import AsyncStatehouseMemoryTool
from statehouse.integrations.claude import StatehouseSessionStore
from statehouse.integrations.google_adk import StatehouseSessionService
from statehouse.integrations.langchain import StatehouseByteStore, StatehouseCache
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.mcp_server.graph import Graph
from statehouse.integrations.mcp_server.memory import Memory
from statehouse.integrations.openai_agents import StatehouseSession
from statehouse.integrations.pydantic_ai import StatehouseConversationStore
from statehouse.recorder import Run, fork, record, replay, tool, wrap

from statehouse import AsyncStatehouse, Statehouse
from tests.frameworks.provider import Provider


class Integration:
    def __init__(self, client, url, namespace):
        self.client, self.url, self.namespace = client, url, namespace

    @classmethod
    @asynccontextmanager
    async def connected(cls, url):
        async with AsyncStatehouse(url, cls.__name__) as client:
            yield cls(client, url, cls.__name__)

    async def results(self):
        return json.loads(json.dumps(await self.read()))


def thread(thread_id):
    return {"configurable": {"thread_id": thread_id}}


class LangGraphSaver(Integration):
    @asynccontextmanager
    async def graph(self):
        def answer(state):
            question = state["messages"][-1].content
            text = interrupt("Approve?") if question == "Refund" else question.upper()
            return {"messages": [("ai", text)]}

        graph = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")
        async with StatehouseSaver(self.url, namespace=self.namespace) as saver:
            yield graph.compile(checkpointer=saver)

    async def write(self):
        async with self.graph() as graph:
            for question in ("Where is water?", "How far? " * 200, "Is it safe?"):
                await graph.ainvoke({"messages": [question]}, thread("chat"))
            await graph.checkpointer.acopy_thread("chat", "copy")
            await graph.ainvoke({"messages": ["Only in the copy"]}, thread("copy"))
            await graph.ainvoke({"messages": ["Refund"]}, thread("interrupted"))
            for name in ("deleted", "reused"):
                await graph.ainvoke({"messages": ["Before the delete"]}, thread(name))
                await graph.checkpointer.adelete_thread(name)
            await graph.ainvoke({"messages": ["After the delete"]}, thread("reused"))

    async def read(self):
        async with self.graph() as graph:
            checkpoints = [checkpoint.config async for checkpoint in graph.checkpointer.alist(None)]
            return {"listed": sorted(c["configurable"]["thread_id"] for c in checkpoints)} | {
                name: [
                    {
                        "id": state.config["configurable"]["checkpoint_id"],
                        "step": state.metadata["step"],
                        "next": state.next,
                        "interrupts": [pending.value for pending in state.interrupts],
                        "messages": [m.content[:30] for m in state.values.get("messages", [])],
                    }
                    async for state in graph.aget_state_history(thread(name))
                ]
                for name in ("chat", "copy", "interrupted", "deleted", "reused")
            }

    async def resume(self, before):
        async with self.graph() as graph:
            await graph.ainvoke({"messages": ["And now?"]}, thread("chat"))
            await graph.ainvoke(Command(resume="Approved"), thread("interrupted"))
            await graph.checkpointer.acopy_thread("reused", "new copy")
            await graph.checkpointer.adelete_thread("reused")
            copied = await graph.aget_state(thread("new copy"))
        after = await self.results()
        assert after["chat"][0]["messages"] == [
            *before["chat"][0]["messages"],
            *("And now?", "AND NOW?"),
        ]
        assert after["chat"][3:] == before["chat"]
        assert after["interrupted"][0]["messages"] == ["Refund", "Approved"]
        assert (after["copy"], after["reused"]) == (before["copy"], [])
        assert [m.content for m in copied.values["messages"]] == before["reused"][0]["messages"]


class LangGraphStore(Integration):
    async def write(self):
        async with StatehouseStore(self.url, namespace=self.namespace) as store:
            await store.aput(("ada", "facts"), "drink", {"likes": "coffee"})
            await store.aput(("ada", "facts"), "drink", {"likes": "tea"})
            await store.aput(("ada", "facts"), "city", {"name": "London"})
            await store.aput(("ada", "trips", "2026"), "a/b", {"to": "Rome"})
            await store.aput(("bob",), "deleted", {"x": 1})
            await store.adelete(("bob",), "deleted")

    async def read(self):
        async with StatehouseStore(self.url, namespace=self.namespace) as store:
            return {
                "items": sorted([i.key, i.namespace, i.value] for i in await store.asearch(())),
                "namespaces": await store.alist_namespaces(),
                "created": (await store.aget(("ada", "facts"), "drink")).created_at.isoformat(),
            }

    async def resume(self, before):
        async with StatehouseStore(self.url, namespace=self.namespace) as store:
            await store.aput(("ada", "facts"), "drink", {"likes": "water"})
            await store.adelete(("ada", "facts"), "city")
        assert (await self.results())["items"] == [
            before["items"][0],
            ["drink", ["ada", "facts"], {"likes": "water"}],
        ]


class GoogleAdk(Integration):
    def names(self, session_id):
        return {"app_name": "scouts", "user_id": "ada", "session_id": session_id}

    async def append_message(self, session_id, text, state):
        service = StatehouseSessionService(self.client)
        session = await service.get_session(**self.names(session_id))
        content, actions = types.UserContent(text), EventActions(state_delta=state)
        await service.append_event(session, Event(author="user", content=content, actions=actions))

    async def write(self):
        service = StatehouseSessionService(self.client)
        for session_id in ("trip", "deleted"):
            await service.create_session(**self.names(session_id), state={"goal": "water"})
        await self.append_message(
            "trip", "Where is water?", {"user:name": "Ada", "app:motto": "go"}
        )
        await self.append_message("trip", "How far?", {"goal": "shade", "turns": 2})
        await service.delete_session(**self.names("deleted"))

    async def read(self):
        service = StatehouseSessionService(self.client)
        session = await service.get_session(**self.names("trip"))
        listing = await service.list_sessions(app_name="scouts", user_id="ada")
        return {
            "state": session.state,
            "events": [event.content.parts[0].text for event in session.events],
            "sessions": [session.id for session in listing.sessions],
        }

    async def resume(self, before):
        changes = {"goal": "food", "user:name": "Ada L."}
        await self.append_message("trip", "And now?", changes)
        assert await self.results() == before | {
            "state": before["state"] | changes,
            "events": [*before["events"], "And now?"],
        }
        await StatehouseSessionService(self.client).delete_session(**self.names("trip"))
        assert await StatehouseSessionService(self.client).get_session(**self.names("trip")) is None


class OpenAIAgents(Integration):
    async def write(self):
        session = StatehouseSession("user-17", self.client)
        await session.add_items([{"role": "user", "content": "cleared"}])
        await session.clear_session()
        await session.add_items([{"role": "user", "content": text} for text in "abc"])
        await session.pop_item()

    async def read(self):
        return await StatehouseSession("user-17", self.client).get_items()

    async def resume(self, before):
        session, item = StatehouseSession("user-17", self.client), {"role": "user", "content": "d"}
        assert await session.pop_item() == before[-1]
        await session.add_items([item])
        assert await self.results() == [*before[:-1], item]
        await session.clear_session()
        assert await self.results() == []


class Claude(Integration):
    def key(self, session_id="s1", **subpath):
        return {"project_key": "project", "session_id": session_id, **subpath}

    def entry(self, text):
        return {"type": "user", "uuid": text, "message": {"role": "user", "content": text}}

    async def write(self):
        store = StatehouseSessionStore(self.client)
        await store.append(self.key(), [self.entry("first"), self.entry("second")])
        await store.append(self.key(), [self.entry("third")])
        await store.append(self.key(subpath="subagents/a"), [self.entry("of a subagent")])
        await store.append(self.key("deleted"), [self.entry("deleted")])
        await store.delete(self.key("deleted"))

    async def read(self):
        store = StatehouseSessionStore(self.client)
        summaries = await store.list_session_summaries("project")
        return {
            "entries": await store.load(self.key()),
            "subagent": await store.load(self.key(subpath="subagents/a")),
            "subkeys": await store.list_subkeys(self.key()),
            "sessions": [session["session_id"] for session in await store.list_sessions("project")],
            "summaries": [summary["data"] for summary in summaries],
        }

    async def resume(self, before):
        store = StatehouseSessionStore(self.client)
        # The repeated batch is stored once.
        await store.append(self.key(), [self.entry("third")])
        await store.append(self.key(), [self.entry("fourth")])
        assert (await self.results())["entries"] == [*before["entries"], self.entry("fourth")]
        await store.delete(self.key())
        assert await store.load(self.key()) is None


class PydanticAI(Integration):
    async def ask(self, question):
        def model(messages, _):
            return ModelResponse([TextPart(messages[-1].parts[-1].content.upper())])

        store = StatehouseConversationStore(self.client)
        conversation = await store.load("trip") or Conversation(conversation_id="trip")
        await store.save(await Agent(FunctionModel(model)).run(question, conversation=conversation))

    async def write(self):
        await self.ask("Where is water?")
        await self.ask("How far?")

    async def read(self):
        conversation = await StatehouseConversationStore(self.client).load("trip")
        return [message.parts[-1].content for message in conversation.messages]

    async def resume(self, before):
        await self.ask("And now?")
        assert await self.results() == [*before, "And now?", "AND NOW?"]


class AnthropicMemory(Integration):
    async def call(self, command, **arguments):
        return await AsyncStatehouseMemoryTool(self.client).call({"command": command, **arguments})

    async def write(self):
        await self.call("create", path="/memories/trip.md", file_text="Water: unknown")
        await self.call("create", path="/memories/people/ada.md", file_text="Likes tea")
        await self.call("str_replace", path="/memories/trip.md", old_str="unknown", new_str="north")
        await self.call("rename", old_path="/memories/trip.md", new_path="/memories/water.md")

    async def read(self):
        paths = "/memories", "/memories/water.md", "/memories/people/ada.md"
        return [await self.call("view", path=path) for path in paths]

    async def resume(self, before):
        await self.call("str_replace", path="/memories/water.md", old_str="north", new_str="south")
        assert await self.results() == [text.replace("north", "south") for text in before]
        await self.call("delete", path="/memories/people")
        assert "ada.md" not in await self.call("view", path="/memories")


class LangChainCache(Integration):
    async def write(self):
        async with StatehouseCache(self.url, namespace=self.namespace) as cache:
            await cache.aupdate("Where is water?", "model-1", [Generation(text="North.")])
            await cache.aupdate("How far?", "model-1", [Generation(text="Two days.")])

    async def read(self):
        async with StatehouseCache(self.url, namespace=self.namespace) as cache:
            hits = [await cache.alookup(p, "model-1") for p in ("Where is water?", "How far?", "?")]
        return [hit and hit[0].text for hit in hits]

    async def resume(self, before):
        async with StatehouseCache(self.url, namespace=self.namespace) as cache:
            await cache.aupdate("Where is water?", "model-1", [Generation(text="South.")])
            assert await self.results() == ["South.", *before[1:]]
            await cache.aclear()
        assert await self.results() == [None] * 3


class LangChainStore(Integration):
    async def write(self):
        async with StatehouseByteStore(self.url, namespace=self.namespace) as store:
            await store.amset([("doc/1", b"\x00\x01"), ("doc/2", b"two"), ("deleted", b"x")])
            await store.amdelete(["deleted"])

    async def read(self):
        async with StatehouseByteStore(self.url, namespace=self.namespace) as store:
            keys = sorted([key async for key in store.ayield_keys()])
            return [[k, v.hex()] for k, v in zip(keys, await store.amget(keys), strict=True)]

    async def resume(self, before):
        async with StatehouseByteStore(self.url, namespace=self.namespace) as store:
            await store.amset([("doc/1", b"\xff")])
            await store.amdelete(["doc/2"])
        assert await self.results() == [["doc/1", "ff"]]


class McpMemory(Integration):
    async def write(self):
        memory = Memory(self.client, "memory")
        await memory.remember("user/name", "Ada", reason="she said so")
        await memory.remember("user/city", "Paris")
        await memory.remember("user/city", "London")
        await memory.remember("user/phone", "555-0100")
        await memory.forget("user/phone", erase=True)

    async def read(self):
        memory = Memory(self.client, "memory")
        return {
            "facts": [[fact["key"], fact["value"]] for fact in await memory.recall()],
            "cities": [change["value"] for change in await memory.history("user/city")],
        }

    async def resume(self, before):
        memory = Memory(self.client, "memory")
        await memory.undo((await memory.history("user/city"))[0]["change"])
        await memory.forget("user/name")
        assert await self.results() == {
            "facts": [["user/city", "Paris"]],
            "cities": ["Paris", *before["cities"]],
        }


class McpGraph(Integration):
    def entity(self, name, *observations):
        return {"name": name, "entityType": "person", "observations": list(observations)}

    async def write(self):
        graph = Graph(self.client, "graph")
        await graph.create_entities([self.entity("Ada", "likes tea"), self.entity("Bob")])
        await graph.create_relations([{"from": "Ada", "to": "Bob", "relationType": "knows"}])

    async def read(self):
        graph = await Graph(self.client, "graph").read_graph()
        return graph | {"entities": sorted(graph["entities"], key=lambda entity: entity["name"])}

    async def resume(self, before):
        graph = Graph(self.client, "graph")
        assert await graph.create_entities([self.entity("Ada")]) == {"entities": []}
        assert await graph.create_relations(before["relations"]) == {"relations": []}
        await graph.add_observations([{"entityName": "Ada", "contents": ["writes programs"]}])
        await graph.delete_entities(["Bob"])
        assert await self.results() == {
            "entities": [self.entity("Ada", "likes tea", "writes programs")],
            "relations": [],
        }


@tool
def weather(city, days):
    return {"city": city, "degrees": [31] * len(days)}


class Recorder(Integration):
    def application(self, provider):
        with wrap(openai.OpenAI(api_key="none", base_url=f"{provider.url}/v1")) as model:
            messages = [{"role": "user", "content": f"Pack for {weather('Rome', (1, 2))}"}]
            for follow_up in ("And a hat?", "Thanks"):
                response = model.chat.completions.create(model="m", messages=messages)
                answer = {"role": "assistant", "content": response.choices[0].message.content}
                messages += [answer, {"role": "user", "content": follow_up}]
        return [message["content"] for message in messages]

    async def write(self):
        with (
            Statehouse(self.url, self.namespace) as client,
            Provider() as provider,
            record("scout", "trip", client=client),
        ):
            self.application(provider)

    async def read(self):
        with (
            Statehouse(self.url, self.namespace) as client,
            Provider() as provider,
            replay(Run.load("scout", "trip", client=client)),
        ):
            return {"messages": self.application(provider), "requests sent": len(provider.requests)}

    async def resume(self, before):
        with Statehouse(self.url, self.namespace) as client, Provider() as provider:
            with fork(Run.load("scout", "trip", client=client), 3, "scout-2", client=client):
                assert self.application(provider) == before["messages"]
            with replay(Run.load("scout-2", "trip", client=client)):
                assert self.application(provider) == before["messages"]
            assert len(provider.requests) == 1


INTEGRATIONS = Integration.__subclasses__()
