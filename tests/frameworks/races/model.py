"""What a scene and its calls must provide, and which states their model allows.

A model knows nothing of keys or commits. Its state is a plain value, such as a tuple of the markers
in a conversation, and a call changes it in one or a few atomic steps. The stored data is correct if
some interleaving of those steps leads to it, as in a test of linearizability.
"""

import re
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from unittest.mock import ANY

from statehouse.errors import UnavailableError

from statehouse import TransactionAbortedError

MARKER = r"<<(run-\d+):(\w+)>>"
"""A planted text: the namespace of one schedule, and a name such as `q1`."""

Step = Callable[[Any, Any], Iterable[Any]]
"""Takes a state and the call's result, and gives each state that may follow: none if the call
cannot have that result in that state. The result of a failed or running call equals everything.
"""


class Then(NamedTuple):
    """What a step gives in place of a state, if the call has a further step."""

    state: Any
    step: Step


def unchanged(state, _result):
    """The step of a call that changes nothing that a reader sees."""
    return [state]


@dataclass(frozen=True)
class Call:
    """One call of the product, with its model."""

    run: Callable[[], Awaitable[Any]]
    step: Step
    erases: Iterable[str] | Callable[[Any, Any], Iterable[str]] = ()
    """The markers that no row may have after a success, or a function of the result and the final
    state that returns them.
    """
    is_repeatable: bool = True
    """Whether a caller may make the same call again after any failure, which then finishes it."""
    reports_its_effect: bool = False
    """Whether an error that invites a retry promises that the call has changed nothing."""
    late_errors: tuple[type[Exception], ...] = ()
    """The errors that it may raise although its last step has happened."""


class Scene:
    """The data of one schedule, in a namespace of its own.

    A subclass adds one method for each call on that data, which returns a `Call`.
    """

    errors: tuple[type[Exception], ...] = ()
    """What its calls may raise besides a `StatehouseError`."""
    exclusive_calls: tuple[str, ...] = ()
    """The names of the calls of which a random schedule has at most one."""

    def __init__(self, node, namespace, *, erase=False):
        self.node = node
        self.namespace = namespace
        self.client = node.client.with_options(namespace=namespace)
        self.erase = erase
        """The value of `erase_on_delete`."""
        self.planted = set()
        self.cleanup = ExitStack()
        """Closed when the schedule's calls have ended."""

    async def set_up(self):
        """Write the data, and return it as a state of the model."""
        raise NotImplementedError

    async def read(self):
        """Return the state as a new process finds it."""
        raise NotImplementedError

    async def go_on(self, state, _possible_states):
        """Use the data as an application would next, and return the state that must result."""
        return state

    def text(self, name):
        """Return a marker to store."""
        self.planted.add(name)
        return f"<<{self.namespace}:{name}>>"

    def if_erasing(self, *names):
        return names if self.erase else ()


def markers(value):
    """Return the names of the markers anywhere in a value, in order."""
    return tuple(name for _, name in re.findall(MARKER, str(value)))


@dataclass(eq=False)
class Outcome:
    """What is known about a call that has started."""

    call: Call
    predecessors: list["Outcome"]
    """The calls that had ended by then."""
    has_ended: bool = False
    has_met_fault: bool = False
    result: Any = field(default_factory=lambda: ANY)
    error: Exception | None = None

    @property
    def has_succeeded(self):
        return self.has_ended and self.error is None

    @property
    def may_be_complete(self):
        """Whether its last step may have happened. A call that refuses must not have got so far."""
        if self.error is None or isinstance(self.error, self.call.late_errors):
            return True
        invites_retry = isinstance(self.error, UnavailableError | TransactionAbortedError)
        return self.has_met_fault and not (invites_retry and self.call.reports_its_effect)


def possible_states(start, outcomes: Sequence[Outcome]) -> Iterator[Any]:
    """Yield each state that explains the outcomes, some of them more than once."""
    return _interleave(start, {outcome: outcome.call.step for outcome in outcomes})


def _interleave(state, next_steps):
    if not next_steps:
        yield state
    for outcome, step in next_steps.items():
        if any(earlier in next_steps for earlier in outcome.predecessors):
            continue
        others = {other: step for other, step in next_steps.items() if other is not outcome}
        for following in step(state, outcome.result):
            if isinstance(following, Then):
                yield from _interleave(following.state, others | {outcome: following.step})
            elif outcome.may_be_complete:
                yield from _interleave(following, others)
        if not outcome.has_succeeded:
            yield from _interleave(state, others)
