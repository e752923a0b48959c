"""Chooses the schedules of a procedure, executes them, and checks what they leave behind.

See docs/testing.md#crashes-and-races-of-the-clients.
"""

import asyncio
import itertools
import random
import tempfile
import traceback
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

from statehouse import StatehouseError
from tests.frameworks.races.model import Call, Scene, possible_states
from tests.frameworks.races.node import Node
from tests.frameworks.races.scheduler import Execution, Fault, Schedule, Slice, intercepting
from tests.helpers.waiting import TIMEOUT_S

SCHEDULES_PER_NODE = 60
"""They share one pass of retention. Each needs a rule, of which a node takes 64."""

VIOLATIONS_SHOWN = 3


@dataclass(frozen=True)
class Procedure:
    """A row of the table: a call, the scene that it runs in, and the calls that it can meet."""

    scene: type[Scene]
    call: Callable[[Scene], Call]
    meets: Sequence[Callable[[Scene], Call]]
    options: dict = field(default_factory=dict)
    """The arguments of the scene."""

    def __str__(self):
        options = [name if value is True else str(value) for name, value in self.options.items()]
        return "-".join([self.scene.__name__, self.call.__name__, *options])


class Trial:
    """One schedule in its own scene, with all checks of it."""

    def __init__(self, scene, start, schedule, checked_traces):
        self.scene = scene
        self.execution = Execution(schedule, scene, self._check_after_commit)
        self.violation = None
        """The first one. Whatever follows it proves nothing."""
        self._checked_traces = checked_traces
        self._start = self._state = start
        self._erased = set()
        """The markers that its successful calls have promised to erase."""

    async def run(self):
        with self.scene.cleanup:
            await self.execution.run()
        await self._check("at the end", self._check_outcomes)
        await self._check("in the next use", self._go_on)

    async def check_rows(self, stored_markers):
        async def check():
            left = {name for name in self._erased if (self.scene.namespace, name) in stored_markers}
            assert not left, f"{sorted(left)} are still stored"

        await self._check("after the erasure", check)

    async def check_after_retention(self):
        async def check():
            state = await self.scene.read()
            assert state == self._state, f"expected {self._state}, but found {state}"

        await self._check("after the next use and retention", check)

    async def _check_after_commit(self):
        await self.scene.node.finish_erasures()
        # Many schedules begin alike, and the same requests lead to the same state.
        trace = tuple(self.execution.trace)
        if trace not in self._checked_traces:
            await self._check(f"after request {len(trace)}", self._read_possible_state)
            if self.violation is None:
                self._checked_traces.add(trace)

    async def _read_possible_state(self):
        state = await self.scene.read()
        is_possible = state in possible_states(self._start, self.execution.outcomes)
        assert is_possible, f"the model does not allow {state}"
        return state

    async def _check_outcomes(self):
        outcomes = self.execution.outcomes
        for outcome in outcomes:
            if not isinstance(outcome.error, (type(None), StatehouseError, *self.scene.errors)):
                raise outcome.error
        # Otherwise a procedure could pass by always refusing.
        undisturbed = [outcome for outcome in outcomes if not outcome.has_met_fault]
        has_no_fault = len(undisturbed) == len(outcomes)
        is_only_repeated = len(set(self.execution.schedule.calls)) == 1
        if undisturbed and (has_no_fault or is_only_repeated):
            assert any(outcome.has_succeeded for outcome in undisturbed), "no call has succeeded"
        self._state = await self._read_possible_state()
        for outcome in outcomes:
            if outcome.has_succeeded:
                erased = outcome.call.erases
                if callable(erased):
                    erased = erased(outcome.result, self._state)
                self._erased.update(erased)

    async def _go_on(self):
        possible = possible_states(self._start, self.execution.outcomes)
        self._state = await self.scene.go_on(self._state, possible)

    async def _check(self, when, check):
        if self.violation is not None:
            return
        try:
            await check()
        except AssertionError as error:
            self.violation = f"{when}: {error}"
        except Exception as error:
            place = traceback.extract_tb(error.__traceback__)[-1]
            self.violation = f"{when}: {error!r} at {place.filename}:{place.lineno}"

    def __str__(self):
        outcomes = [repr(each.error or each.result)[:300] for each in self.execution.outcomes]
        return (
            f"VIOLATION {self.violation}\n  schedule: {self.execution.schedule}\n"
            f"  requests: {' '.join(self.execution.trace)}\n  outcomes: {', '.join(outcomes)}"
        )


class Explorer:
    """Executes schedules of one procedure. Use `exploring` to get one."""

    def __init__(self, procedure):
        self.procedure = procedure
        self.trials = []
        self._unfinished = []
        """The trials on the current node, which wait for its pass of retention."""
        self._node = None
        self._node_stack = AsyncExitStack()
        self._checked_traces = set()

    async def try_faults(self):
        """Try a crash and a lost response at each commit, without and with a repeat."""
        call = self.procedure.call
        await self._try_each_commit(Fault.CRASH, (call,))
        repeat = self._repeat()
        if repeat:
            await self._try_each_commit(Fault.CRASH, (call, *repeat))
        await self._try_each_commit(Fault.LOST_RESPONSE, (call, *repeat))

    async def try_meeting(self, other):
        """Let each call preempt the other before each request, and `other` follow each crash."""
        call = self.procedure.call
        await self.try_preemptions(call, by=other)
        if other is not call:
            await self.try_preemptions(other, by=call)
        await self._try_each_commit(Fault.CRASH, (call, other, *self._repeat()))

    async def try_preemptions(self, call, *, by):
        """Run the whole of `by` after each request of `call`, including its last."""
        for requests in itertools.count(1):
            execution = await self.execute(Schedule((call, by), (Slice(0, requests), Slice(1))))
            if not execution.preemptions:
                return

    async def try_random(self, rng: random.Random, count):
        """Let up to three calls preempt each other several times, half the time with a fault."""
        call, meets = self.procedure.call, self.procedure.meets
        traces = {}
        for each in (call, *meets):
            traces[each] = (await self.execute(Schedule((each,)))).trace
        commits = sum(request.endswith(":Commit") for request in traces[call])
        for _ in range(count):
            calls = (call, *self._choose_others(rng))
            slices, index = [], None
            for _ in range(rng.randint(2, 5)):
                index = rng.choice([each for each in range(len(calls)) if each != index])
                slices.append(Slice(index, rng.randint(1, max(len(traces[calls[index]]) - 1, 1))))
            fault = rng.choice([None, None, *Fault])
            calls += self._repeat() if fault else ()
            await self.execute(Schedule(calls, tuple(slices), fault, rng.randint(1, commits)))

    async def execute(self, schedule):
        if len(self._unfinished) == SCHEDULES_PER_NODE:
            await self.finish_node()
        if self._node is None:
            directory = self._node_stack.enter_context(tempfile.TemporaryDirectory())
            self._node = await self._node_stack.enter_async_context(Node(Path(directory)).running())
        scene = self._new_scene()
        async with asyncio.timeout(TIMEOUT_S):
            start = await scene.set_up()
            if not self.trials:
                stored = {name for _, name in self._node.stored_markers()}
                assert scene.planted <= stored, "the search of the rows misses markers"
            trial = Trial(scene, start, schedule, self._checked_traces)
            await trial.run()
        self.trials.append(trial)
        self._unfinished.append(trial)
        return trial.execution

    async def finish_node(self):
        """Make the checks that need a pass over all data, and stop the node."""
        stored_markers = self._node.stored_markers()
        await self._node.trim([trial.scene.client for trial in self._unfinished])
        for trial in self._unfinished:
            await trial.check_rows(stored_markers)
            await trial.check_after_retention()
        await self.stop_node()

    async def stop_node(self):
        await self._node_stack.aclose()
        self._node, self._unfinished = None, []

    async def _try_each_commit(self, fault, calls):
        for commit in itertools.count(1):
            execution = await self.execute(Schedule(calls, fault=fault, faulty_commit=commit))
            if not execution.outcomes[0].has_met_fault:
                assert commit > 1, f"{self.procedure} has made no commit: {self.trials[-1]}"
                return

    def _choose_others(self, rng):
        """Return one or two of the calls that the procedure meets."""
        meets, exclusive = self.procedure.meets, self.procedure.scene.exclusive_calls
        others = rng.sample(meets, rng.randint(1, min(len(meets), 2)))
        if all(each.__name__ in exclusive for each in others):
            return others[:1]
        return others

    def _repeat(self):
        """Return the calls with which an application follows a failure of the procedure."""
        call = self.procedure.call
        return (call,) if self.trials[0].execution.outcomes[0].call.is_repeatable else ()

    def _new_scene(self):
        procedure = self.procedure
        return procedure.scene(self._node, f"run-{len(self.trials)}", **procedure.options)


@asynccontextmanager
async def exploring(procedure):
    """Yield an explorer. At the end, raise AssertionError if any of its schedules has failed."""
    explorer = Explorer(procedure)
    with intercepting():
        try:
            await explorer.execute(Schedule((procedure.call,)))
            yield explorer
            await explorer.finish_node()
        finally:
            await explorer.stop_node()
    failed = [str(trial) for trial in explorer.trials if trial.violation]
    if failed:
        summary = f"{len(failed)} of {len(explorer.trials)} schedules of {procedure} have failed"
        raise AssertionError("\n".join([summary, *failed[:VIOLATIONS_SHOWN]]))
