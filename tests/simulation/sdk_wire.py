"""A simulated transport for the SDK: each call suspends until the simulation responds."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from tests.simulation.node import SimulatedNode


class _Step:
    """An awaitable that yields itself to the coroutine's driver, which sends back the result."""

    def __await__(self) -> Iterator[Any]:
        return (yield self)


@dataclass
class Pause(_Step):
    wait_s: float


@dataclass
class Call(_Step):
    name: str
    address: str
    request: Any
    limit_s: float


@dataclass
class Next(_Step):
    stream: Stream


class SimulatedWire:
    """The SDK's transport: every call becomes a step."""

    has_exchange = False

    async def call(self, address, spec, request, timeout_s, deadline_s=0.0):
        return await Call(spec.method.name, address, request, timeout_s)

    async def stream(self, address, spec, request, timeout_s, idle_timeouts=None):
        stream = await Call(spec.method.name, address, request, timeout_s)
        while (message := await Next(stream)) is not None:
            yield message

    def redial(self, address):
        """Do nothing, because no simulated address is a load balancer."""

    async def sleep(self, wait_s):
        await Pause(wait_s)


class Stream:
    """The messages of a streaming response, all from one view, and the node that sent them."""

    def __init__(self, messages: list[Any], source: tuple[SimulatedNode, str]) -> None:
        self._messages = messages
        self.source = source

    def take(self) -> Any:
        """Return the next message, or None at the end."""
        return self._messages.pop(0) if self._messages else None
