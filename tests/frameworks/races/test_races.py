"""A sample of the explorer's schedules, and proof that it notices each kind of violation.

test_races_table.py has all procedures. See docs/testing.md#crashes-and-races-of-the-clients.
"""

import pytest
from statehouse.errors import LostValueError

from tests.frameworks.races.explorer import Procedure, exploring
from tests.frameworks.races.model import Call, Scene, markers, unchanged
from tests.frameworks.races.scheduler import Fault, Schedule, Slice
from tests.frameworks.races.threads import Thread


async def test_rollback_beside_the_next_turn_keeps_a_delta_thread():
    rollback = Procedure(Thread, Thread.rollback, [Thread.turn], {"graph": "delta"})
    async with exploring(rollback) as explorer:
        await explorer.try_preemptions(Thread.rollback, by=Thread.turn)
    assert len(explorer.trials) > 5


async def test_repeat_finishes_a_rollback_that_has_made_the_next_turn_fail():
    options = {"graph": "no_snapshot", "small_batches": True}
    calls = (Thread.rollback, Thread.turn, Thread.rollback)
    # The turn loads the thread, and goes on after the first of the rollback's commits.
    schedule = Schedule(calls, (Slice(1, requests=2),), Fault.LOST_RESPONSE, faulty_commit=1)
    async with exploring(Procedure(Thread, Thread.rollback, [Thread.turn], options)) as explorer:
        turn, _, repeat = (await explorer.execute(schedule)).outcomes
    assert isinstance(turn.error, LostValueError)
    assert repeat.has_succeeded  # The explorer has checked that the run is gone then.


async def test_branch_beside_retention_keeps_a_delta_thread():
    edit = Procedure(Thread, Thread.edit, [Thread.retention], {"graph": "snapshots"})
    async with exploring(edit) as explorer:
        await explorer.try_preemptions(Thread.edit, by=Thread.retention)


class Careless(Scene):
    """A list of markers in one key, with calls that make the typical mistakes."""

    async def set_up(self):
        self._first_at = await self.client.put("agent", "list", [self.text("old")])
        return ("old",)

    async def read(self):
        return markers(await self.client.get("agent", "list"))

    def append_without_condition(self):
        async def run():
            items = await self.client.get("agent", "list")
            await self.client.put("agent", "list", [*items, self.text("new")])

        return Call(run, lambda state, _result: [(*state, "new")], is_repeatable=False)

    def clear_and_write_again(self):
        async def run():
            await self.client.delete("agent", "list")
            await self.client.put("agent", "list", [self.text("old")])

        return Call(run, unchanged)

    def delete_without_erasing(self):
        return Call(lambda: self.client.delete("agent", "list"), lambda *_: [()], erases=["old"])


class CarelessWithHistory(Careless):
    async def read(self):
        return markers(await self.client.get("agent", "list", at=self._first_at))

    def overwrite(self):
        return Call(lambda: self.client.put("agent", "list", []), unchanged)


async def test_lost_update_is_found():
    append = Careless.append_without_condition
    with pytest.raises(AssertionError, match=r"^1 of 3 .*\n.*does not allow \('old', 'new'\)"):
        async with exploring(Procedure(Careless, append, [append])) as explorer:
            await explorer.try_preemptions(append, by=append)


@pytest.mark.parametrize(
    ("scene", "call", "violation"),
    [
        (Careless, "clear_and_write_again", r"after request 1: the model does not allow \(\)"),
        (Careless, "delete_without_erasing", r"\['old'\] are still stored"),
        (CarelessWithHistory, "overwrite", r"(?s)and retention: .*TrimmedError"),
    ],
)
async def test_violation_without_any_fault_is_found(scene, call, violation):
    with pytest.raises(AssertionError, match=violation):
        async with exploring(Procedure(scene, getattr(scene, call), [])):
            pass


async def test_crash_withholds_a_commit_and_a_lost_response_does_not():
    append = Careless.append_without_condition
    expected = {Fault.CRASH: ("old",), Fault.LOST_RESPONSE: ("old", "new")}
    async with exploring(Procedure(Careless, append, [])) as explorer:
        for fault, state in expected.items():
            execution = await explorer.execute(Schedule((append,), fault=fault, faulty_commit=1))
            assert not execution.outcomes[0].has_succeeded
            assert await explorer.trials[-1].scene.read() == state
