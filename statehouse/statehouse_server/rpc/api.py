"""Assembles the services of the v2 API, which gRPC and the local socket both serve."""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from statehouse_platform.process import return_free_memory
from statehouse_proto.v2 import cluster_pb2

from statehouse_server import process
from statehouse_server.rpc import method_table
from statehouse_server.rpc.auth.service import AccessService
from statehouse_server.rpc.backend import Backend
from statehouse_server.rpc.backpressure import response_budget
from statehouse_server.rpc.backpressure.response_budget import ResponseBudget
from statehouse_server.rpc.backpressure.scheduler import Pacer
from statehouse_server.rpc.services.activity import RecentActivity
from statehouse_server.rpc.services.cluster import ClusterService
from statehouse_server.rpc.services.history import HistoryService
from statehouse_server.rpc.services.point_resolution import NowUs
from statehouse_server.rpc.services.reads import Reads
from statehouse_server.rpc.services.replay import Replays
from statehouse_server.rpc.services.state import StateService
from statehouse_server.rpc.services.watch import WatchHub
from statehouse_server.ticks import next_tick

_TRIM_AFTER_GROWTH_BYTES = 16 * 1024 * 1024
_MEMORY_RETRIM_DELAY_S = 3.0
"""The delay until a second malloc_trim, by which time most of a memory spike has been freed."""


class Api:
    """The services of one node. `now_us` is the clock for commit timestamps.

    Its status carries the offer `fast_path`, and `shared_settings`.
    """

    def __init__(
        self,
        backend: Backend,
        budget: ResponseBudget,
        version: str,
        git_sha: str,
        now_us: NowUs,
        fast_path: cluster_pb2.FastPath | None = None,
        shared_settings: Mapping[str, str] | None = None,
    ) -> None:
        self.backend = backend
        self.response_budget = budget
        pacer = Pacer(backend.is_committing, budget)
        self.reads = Reads(backend, pacer, now_us)
        self._watchers = WatchHub(backend, pacer)
        replays = Replays(self.reads, self._watchers)
        cluster = ClusterService(backend, pacer, version, git_sha, fast_path, shared_settings)
        self.state_methods = method_table.state_methods(StateService(self.reads), replays)
        self.methods = [
            *self.state_methods,
            *method_table.history_methods(HistoryService(self.reads), RecentActivity(self.reads)),
            *method_table.cluster_methods(cluster),
            *method_table.access_methods(AccessService(backend), replays),
        ]
        """All methods except Exchange, which the local socket does not need."""

    def jobs(self) -> dict[str, Callable[[], Awaitable[None]]]:
        """The background jobs that must run while the services do, by name."""
        return {
            "watchers": self._watchers.run,
            "memory": _trim_memory,
            "response budget": partial(
                every, response_budget.SWEEP_INTERVAL_S, self.response_budget.sweep
            ),
        }


async def every(interval_s: float, sweep: Callable[[], None]) -> None:
    """Call `sweep` periodically, until cancelled."""
    while True:
        await next_tick(interval_s)
        # A sweep that lists sockets fails if no file descriptor is free. Retry next time.
        with contextlib.suppress(OSError):
            sweep()


async def _trim_memory() -> None:
    """Return free memory to the OS whenever the process has grown, and again shortly after."""
    now_s = asyncio.get_running_loop().time
    baseline_bytes, retrim_at_s = process.memory_bytes(), math.inf
    while True:
        await next_tick()
        with contextlib.suppress(OSError):
            has_grown = process.memory_bytes() > baseline_bytes + _TRIM_AFTER_GROWTH_BYTES
            if has_grown or now_s() >= retrim_at_s:
                await asyncio.to_thread(return_free_memory)
                baseline_bytes = process.memory_bytes()
                retrim_at_s = now_s() + _MEMORY_RETRIM_DELAY_S if has_grown else math.inf
