"""The scene of an erasure in a LangGraph thread that has a copy, which must be detached first."""

from typing import NamedTuple

from langchain_core.messages import HumanMessage
from statehouse.integrations.langgraph import StatehouseSaver

from tests.frameworks.races.model import Call, Scene, Then, markers, unchanged
from tests.frameworks.races.scheduler import unscheduled
from tests.frameworks.races.threads import MESSAGE_LENGTH, graph_of

SHARED = ("q1", "a1")
ORIGINAL = (*SHARED, "q2", "a2")


class State(NamedTuple):
    """The messages of each thread."""

    original: tuple = ORIGINAL
    copy: tuple = (*SHARED, "q3", "a3")
    new_copy: tuple = ()


class CopiedThread(Scene):
    """A thread was copied after its first turn, and each of the two has had one more turn."""

    later_calls = ("replace_original",)

    def __init__(self, node, namespace, *, graph):
        super().__init__(node, namespace, erase=True)
        self._graph = graph_of(graph)
        self._reader = self._app(cache_bytes=0)
        self._writer = self._app()
        """Has written the threads, and so has them in its cache."""

    async def set_up(self):
        await self._ask("original", "1")
        await self._saver().acopy_thread("original", "copy")
        await self._ask("original", "2")
        await self._ask("copy", "3")
        return State()

    async def read(self):
        return State(*[await self._messages(thread) for thread in State._fields])

    async def go_on(self, state, possible_states):
        """Continue the copy, which must not build on an erased value."""
        agents = await self.client.list_agents()
        assert state.copy or "copy" not in agents, "the deleted copy has come back"
        messages = await self._ask("copy", "9")
        # LangGraph may drop or apply the pending writes of a turn that was cut short.
        is_continued = any(messages == (*each.copy, "q9", "a9") for each in possible_states)
        assert is_continued, f"the next turn has returned {messages}"
        return state._replace(copy=messages)

    # -- The erasures

    def delete(self):
        def step(state, _result):
            return [state._replace(original=())]

        return Call(lambda: self._saver().adelete_thread("original"), step, _erases_second_turn)

    def prune(self):
        return Call(lambda: self._saver().aprune(["original"]), unchanged)

    def rollback(self):
        """Undo the original's second turn."""

        def step(state, _result):
            return [state._replace(original=SHARED) if state.original else state]

        return Call(lambda: self._saver().adelete_for_runs(["run 2"]), step, _erases_second_turn)

    # -- What they meet

    def turn_in_copy(self):
        def load(state, _result):
            return [Then(state, writing((*state.copy, "q4", "a4"), len(state.copy) + 1))]

        def writing(messages, length):
            def step(state, result):
                if length > 1 and not state.copy:
                    return  # A turn does not bring back a thread that was deleted while it ran.
                written = state._replace(copy=messages[:length])
                if length < len(messages):
                    yield Then(written, writing(messages, length + 1))
                elif result == messages:
                    yield written

            return step

        return Call(lambda: self._ask("copy", "4"), load, is_repeatable=False)

    def read_copy(self):
        def step(state, result):
            return [state] if result == state.copy else []

        return Call(lambda: self._messages("copy"), step)

    def copy_original(self):
        return self._copying("original", "new_copy")

    def copy_copy(self):
        return self._copying("copy", "new_copy")

    def replace_original(self):
        """Give the copy the id of its original. That is refused until the original is deleted."""
        return self._copying("copy", "original")

    def prune_copy(self):
        return Call(lambda: self._saver().aprune(["copy"]), unchanged)

    def delete_copy(self):
        def step(state, _result):
            return [state._replace(copy=())]

        def erases(_result, state):
            """Only the copy had the third turn, unless it has been copied itself."""
            return {"q3", "a3"}.difference(state.original, state.new_copy)

        return Call(lambda: self._saver().adelete_thread("copy"), step, erases)

    def replace_copy(self):
        """Delete the copy without erasing it, and give its id to a new one."""
        copying = self._copying("original", "copy")

        async def run():
            await StatehouseSaver(self.client).adelete_thread("copy")
            await copying.run()

        def step(state, _result):
            return [Then(state._replace(copy=()), copying.step)]

        return Call(run, step, is_repeatable=False)

    def retention(self):
        async def run():
            await self.client.retention.set(versions=1)
            with unscheduled():
                await self.node.trim([])

        return Call(run, unchanged)

    def _copying(self, source, target):
        def step(state, _result):
            if not getattr(state, source):
                yield state  # There is nothing to copy, so the target need not be free.
            elif not getattr(state, target):
                yield state._replace(**{target: getattr(state, source)})

        return Call(lambda: self._saver().acopy_thread(source, target), step, is_repeatable=False)

    def _saver(self, **options):
        return StatehouseSaver(self.client, erase_on_delete=True, **options)

    def _app(self, **options):
        return self._graph.copy({"checkpointer": self._saver(**options)})

    async def _messages(self, thread):
        snapshot = await self._reader.aget_state({"configurable": {"thread_id": thread}})
        return _markers_of(snapshot.values)

    async def _ask(self, thread, number):
        question = HumanMessage(self.text(f"q{number}").ljust(MESSAGE_LENGTH, "."), id=number)
        metadata = {"user_id": "ada", "run_id": f"run {number}"}
        config = {"configurable": {"thread_id": thread}, "metadata": metadata}
        values = await self._writer.ainvoke({"messages": [question]}, config, durability="sync")
        return _markers_of(values)


def _erases_second_turn(_result, state):
    """Only the original had that turn, unless it has been copied again."""
    return {"q2", "a2"}.difference(*state)


def _markers_of(values):
    return markers([message.content for message in values.get("messages") or []])
