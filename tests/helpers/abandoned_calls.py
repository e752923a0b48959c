"""The calls that hold or clean up something, and what must be true after each was abandoned.

`TABLE` drives the integration test of the same name, with either client. A row is made anew for
each interruption: `prepare`, then the interrupted `call`, then `go_on` with the same objects.

Usage, for Ctrl-C: abandoned_calls.py URL AGENT ROW. Prints the number of interruptions.
"""

import faulthandler
import inspect
import sys
import warnings
from contextlib import suppress
from itertools import count

from statehouse._client.session.drivers import run_inline
from statehouse.errors import EffectFailedError, EffectUnknownError
from statehouse.limits import PART_BYTES_MAX

from statehouse import Lease, LeaseHeldError, Statehouse
from tests.helpers.interrupted_client import BLOCKED_S, interrupt_at_a_new_point

TTL_S = 300
"""Longer than any test, so that only a release ends a lease."""


async def done(result):
    """Return the result of a call of either client."""
    return await result if inspect.isawaitable(result) else result


async def holding(lease, work):
    if isinstance(lease, Lease):
        with lease:
            return await done(work())
    async with lease:
        return await done(work())


class Row:
    def __init__(self, client, agent_id):
        self.client, self.agent_id = client, agent_id
        self.is_blocking = isinstance(client, Statehouse)

    async def prepare(self):
        pass

    async def wait_for_cleanups(self):
        session = self.client._session
        if not self.is_blocking:
            await session._cleanups.wait()
        while self.is_blocking and session._cleanups:
            session.pause(0.001)

    async def assert_nothing_is_held(self):
        await self.wait_for_cleanups()
        assert await done(self.client.leases.list(self.agent_id)) == []


class HoldClaim(Row):
    async def prepare(self):
        self.claim = self.client.claim(self.agent_id, ttl=TTL_S)

    async def call(self):
        await holding(self.claim, lambda: None)

    async def go_on(self):
        await holding(self.claim, lambda: self.claim.client.put(self.agent_id, "key", 1))
        await self.assert_nothing_is_held()


class WaitForClaim(Row):
    async def prepare(self):
        self.rival = self.client.claim(self.agent_id, ttl=TTL_S)
        self.claim = self.client.claim(self.agent_id, ttl=TTL_S, timeout=0.05)
        await done(self.rival.acquire())

    async def call(self):
        with suppress(LeaseHeldError):
            await done(self.claim.acquire())

    async def go_on(self):
        await done(self.rival.release())
        await self.assert_nothing_is_held()
        await holding(self.claim, self.claim.check)


class RunEffect(Row):
    result = "receipt"

    def __init__(self, client, agent_id):
        super().__init__(client, agent_id)
        self.calls = 0

    def action(self):
        self.calls += 1
        return self.result

    def effect(self, client=None, **options):
        client = client or self.client
        return done(client.effect(self.agent_id, "run", "pay", self.action, ttl=TTL_S, **options))

    async def call(self):
        await self.effect()

    async def go_on(self):
        # This does not wait for the clean-up. It raises if the lease is released too early.
        assert await self.effect() == self.result
        assert self.calls == 1
        await self.assert_nothing_is_held()


class RunLargeEffect(RunEffect):
    result = "x" * (PART_BYTES_MAX + 1)


class RunEffectUnderClaim(RunEffect):
    async def prepare(self):
        self.claim = self.client.claim(self.agent_id, ttl=TTL_S)

    async def call(self):
        await holding(self.claim, lambda: self.effect(self.claim.client))

    async def go_on(self):
        await holding(self.client.claim(self.agent_id), lambda: None)
        await self.wait_for_cleanups()
        await super().go_on()


class RunEffectWithLeaseFirst(RunEffect):
    """Its key has a version, as after a withdrawn start, so the start is a commit of its own."""

    async def prepare(self):
        await done(self.client.delete(self.agent_id, "effects/run/pay"))


class RetryUnknownEffect(RunEffect):
    async def prepare(self):
        with suppress(ZeroDivisionError):
            await done(self.client.effect(self.agent_id, "run", "pay", lambda: 1 / 0))

    async def call(self):
        await self.effect(on_unknown="retry")

    async def go_on(self):
        if self.calls:
            await super().go_on()
            return
        with suppress(EffectUnknownError):
            await self.effect()
        assert self.calls == 0, "the first attempt was taken for one that had not run"
        assert len(await done(self.client.effects.list_unknown(self.agent_id))) == 1


class FailEffect(RunEffect):
    def action(self):
        self.calls += 1
        raise KeyError("declined")

    async def call(self):
        with suppress(EffectFailedError):
            await self.effect(failures=(KeyError,))

    async def go_on(self):
        await self.call()
        assert self.calls == 1
        await self.assert_nothing_is_held()


class PutLargeValue(Row):
    value = bytes(PART_BYTES_MAX + 1)

    async def call(self):
        await done(self.client.put(self.agent_id, "key", self.value))

    async def go_on(self):
        assert await done(self.client.get(self.agent_id, "key")) in (None, self.value)
        await self.call()


class Acknowledge(Row):
    async def prepare(self):
        self.subscription = await done(self.client.subscribe(self.agent_id, self.agent_id))
        self.commits = [await done(self.client.put(self.agent_id, "key", n)) for n in range(2)]

    async def call(self):
        await done(self.subscription.ack(self.commits[0]))

    async def go_on(self):
        assert await done(self.subscription.ack(self.commits[1])) == self.commits[1]
        await done(self.client.cursors.delete(self.agent_id))


class CopyThread(Row):
    async def prepare(self):
        from langgraph.checkpoint.base import empty_checkpoint  # slow to import
        from statehouse.integrations.langgraph import StatehouseSaver

        self.saver = StatehouseSaver(self.client, erase_on_delete=True)
        self.source = f"{self.agent_id}-source"
        checkpoint = empty_checkpoint()
        checkpoint.update(channel_values={"text": "hello"}, channel_versions={"text": 1})
        put = self.saver.put if self.is_blocking else self.saver.aput
        await done(put(self.config(self.source), checkpoint, {}, {"text": 1}))

    def config(self, thread):
        return {"configurable": {"thread_id": thread, "checkpoint_ns": ""}}

    async def call(self):
        copy = self.saver.copy_thread if self.is_blocking else self.saver.acopy_thread
        await done(copy(self.source, self.agent_id))

    async def go_on(self):
        await self.wait_for_cleanups()
        if not await done(self.client.list_keys(self.agent_id)):
            await self.call()
        get = self.saver.get_tuple if self.is_blocking else self.saver.aget_tuple
        copy = await done(get(self.config(self.agent_id)))
        assert copy.checkpoint["channel_values"] == {"text": "hello"}


TABLE = {
    "claim": HoldClaim,
    "wait": WaitForClaim,
    "effect": RunEffect,
    "large effect": RunLargeEffect,
    "effect under a claim": RunEffectUnderClaim,
    "effect with its lease first": RunEffectWithLeaseFirst,
    "retried effect": RetryUnknownEffect,
    "failed effect": FailEffect,
    "large put": PutLargeValue,
    "ack": Acknowledge,
    "copy_thread": CopyThread,
}


PURE_MODULES = (
    "statehouse._values.",
    "statehouse._client.wire.",
    "statehouse.conversations._decoding.",
    "statehouse.conversations._formats.",
    "statehouse.integrations.langgraph._decoder.",
    "statehouse.integrations.langgraph._format.",
    "statehouse_proto.varints",
)
"""These only encode and decode, so Ctrl-C inside them is the same as at their entry."""


def is_pure(frame):
    return frame.f_globals.get("__name__", "").startswith(PURE_MODULES)


def is_spared(frame, event):
    """Return whether Ctrl-C is not pressed here: in a row, in pure code, or in a known gap."""
    if frame.f_code.co_filename == __file__:
        return True
    if is_pure(frame.f_back if event == "call" else frame):
        return True
    if event == "call" and frame.f_code is Lease.__exit__.__code__:
        return True
    # A declared failure is noted only once its text has been built.
    return isinstance(sys.exception(), KeyError) and sys.exception().args == ("declined",)


def main(url, agent_id, name):
    warnings.filterwarnings("ignore", ".* was never (awaited|committed)", RuntimeWarning)
    sys.unraisablehook = lambda report: (
        report.exc_type is KeyboardInterrupt or sys.__unraisablehook__(report)
    )
    visited = set()
    with Statehouse(url, namespace=agent_id) as client:
        client.put(agent_id, "key", 1)
        for number in count():
            faulthandler.dump_traceback_later(BLOCKED_S, exit=True)
            row = TABLE[name](client, f"{agent_id}-{number}")
            run_inline(row.prepare())
            call = row.call()
            if not interrupt_at_a_new_point(
                lambda call=call: run_inline(call), visited, KeyboardInterrupt, is_spared
            ):
                break
            run_inline(row.go_on())
    print(len(visited))


if __name__ == "__main__":
    main(*sys.argv[1:])
