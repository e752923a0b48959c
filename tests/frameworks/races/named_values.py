"""Scenes whose state is a dict from names to markers, and the one of an agent's plain keys."""

import asyncio
from contextlib import suppress
from unittest.mock import ANY, patch

from click.testing import CliRunner
from statehouse.cli.commands import dump
from statehouse.cli.main import cli

from statehouse import NotFoundError, StatehouseError
from tests.frameworks.races.model import Call, Scene, Then, markers


class NamedValues(Scene):
    """Has a value `a`, which the calls are about, and a bystander `b`."""

    async def set_up(self):
        await self._write("a", "old")
        await self._write("b", "kept")
        return {"a": "old", "b": "kept"}

    async def go_on(self, state, _possible_states):
        await self._write("z", "next")
        return state | {"z": "next"}

    def put(self):
        return Call(lambda: self._write("a", "new"), setting("a", "new"))

    async def _write(self, name, marker):
        raise NotImplementedError


def without(state, *names):
    return {name: marker for name, marker in state.items() if name not in names}


def dropping(*names):
    """Return the step that removes these values."""
    return lambda state, _result: [without(state, *names)]


def setting(name, marker, *, replacing=ANY):
    """Return the step that sets a value. `replacing` is the marker that it must have, or None."""

    def step(state, _result):
        if state.get(name) == replacing:
            yield state | {name: marker}

    return step


class Keys(NamedValues):
    """The key `a` was deleted from the agent `main`, and a fork of that has written it again."""

    async def set_up(self):
        await super().set_up()
        self._deleted_at = await self.client.delete("main", "a")
        await self.client.fork("main", "draft")
        await self.client.put("draft", "a", self.text("draft"))
        return {"b": "kept"}

    async def read(self):
        return {row.key: markers(row.value)[0] for row in await self.client.scan_prefix("main", "")}

    def rollback(self):
        def step(state, _result):
            yield {"a": "old", "b": "kept"}
            yield without(state, "a")  # It leaves out a value that was erased.

        return Call(lambda: self.client.rollback("main", self._deleted_at - 1), step)

    def revert(self):
        step = setting("a", "old", replacing=None)
        return Call(lambda: self.client.revert("main", self._deleted_at), step, is_repeatable=False)

    def merge(self):
        async def run():
            return len((await self.client.merge("draft", "main")).written)

        def step(state, written):
            if written == 0:
                yield state
            if written == 1 and "a" not in state:
                yield state | {"a": "draft"}

        return Call(run, step)

    def erase_key(self):
        def run():
            return self.client.erase("main", key="a", forks=True, timeout=0)

        def erases(status, _state):
            return () if status.remaining else ("old", "draft")

        return Call(run, dropping("a"), erases)

    async def _write(self, name, marker):
        await self.client.put("main", name, self.text(marker))


class Dump(Keys):
    """`statehousectl load` writes the keys `a`, `b` and `c`, in one commit each."""

    _names = ("a", "b", "c")

    async def set_up(self):
        self.cleanup.enter_context(patch.object(dump, "BATCH_KEYS_MAX", 1))
        async with self.client.begin_transaction() as tx:
            for name in self._names:
                tx.write("source", name, self.text("dumped"))
        self._dump = await self._statehousectl("dump", "source")
        return {}

    def load(self):
        def writing(index):
            def step(state, _result):
                name, is_last = self._names[index], index == len(self._names) - 1
                # Once the agent has been removed, the keys of the earlier commits are missing.
                if all(earlier in state for earlier in self._names[:index]):
                    written = state | {name: "dumped"}
                    yield written if is_last else Then(written, writing(index + 1))

            return step

        def run():
            return self._statehousectl("load", "main", "-", "--merge", stdin=self._dump)

        return Call(run, writing(0))

    def erase_agent(self):
        async def run():
            with suppress(NotFoundError):  # The load has not begun.
                await self.client.erase("main", everything=True, remove=True, timeout=0)

        return Call(run, dropping(*self._names))

    async def _statehousectl(self, *arguments, stdin=None):
        command = ["--url", self.node.address, "--namespace", self.namespace, *arguments]
        result = await asyncio.to_thread(CliRunner().invoke, cli, command, input=stdin)
        if isinstance(result.exception, SystemExit):
            raise StatehouseError(result.output)
        if result.exception:
            raise result.exception
        return result.stdout
