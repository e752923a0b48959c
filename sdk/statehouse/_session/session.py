"""Sends each call to the right node, and repeats it where that is safe."""

from __future__ import annotations

import logging
import random
import threading
import time
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Final

from statehouse_proto.services import (
    ACCESS_SERVICE,
    CLUSTER_SERVICE,
    HISTORY_SERVICE,
    STATE_SERVICE,
    methods,
)
from statehouse_proto.v2 import cluster_pb2 as cluster
from statehouse_proto.v2 import common_pb2 as common
from statehouse_proto.v2 import state_pb2 as state

from statehouse._session.endpoints import Endpoints
from statehouse._session.ids import OpIds
from statehouse._session.retry import RULES, RetryState, Rule
from statehouse._session.streams import resume_stream
from statehouse._transport import status_codes
from statehouse._transport.channel import CallSpec
from statehouse._transport.failure import FailedAttempt
from statehouse._transport.framing import FIELDS
from statehouse.errors import MixedClustersError, OverloadedError, StatehouseError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable

    from statehouse._session.streams import StreamPosition
    from statehouse._transport.channel import ChannelPool
    from statehouse.config import ClientConfig

    Attempt = Callable[[str, CallSpec, Any, float], Awaitable[Any]]

_log = logging.getLogger("statehouse")

SERVICES: Final = (STATE_SERVICE, HISTORY_SERVICE, CLUSTER_SERVICE, ACCESS_SERVICE)
METHODS: Final = {name: one for service in SERVICES for name, one in methods(service).items()}

_SPECS: Final = {
    name: CallSpec(METHODS[name], probe=rule is Rule.NEVER, exchange_field=FIELDS.get(name))
    for name, rule in RULES.items()
}

MEMBERS_AGE_S_MAX: Final = 5.0
"""How often the list of members is refreshed: all of them may be replaced while a client lives."""

MEMBERS_AGE_IN_DOUBT_S_MAX: Final = 1.0
"""The same, after a node failed or the leader changed."""

MEMBERS_TIMEOUT_S: Final = 0.5


class Session:
    """One client's knowledge of the cluster, and its op ids; thread-safe."""

    repeat: Callable[..., object]
    """Makes calls in the background; threads and event loops have a way of their own."""

    def __init__(self, config: ClientConfig, transport: ChannelPool[Any]) -> None:
        self._transport = transport
        self.op_ids = OpIds()
        self.timeout_s = config.timeout_s
        self._endpoints = Endpoints(config.endpoints)
        self._lock = threading.Lock()
        self._epoch: int | None = None
        self._seen_ts = 0
        """The highest commit_ts of any stale read."""
        self._members_learned_s = time.monotonic()
        self._members_expire_s = self._members_learned_s + MEMBERS_AGE_S_MAX
        # Not even the clients of a forked pool may back off in step.
        self._random: random.Random = random.SystemRandom()

    @property
    def cluster_id(self) -> str:
        """The cluster that this client belongs to; empty before a node has told."""
        return self._transport.cluster_id

    def deadline_s(self) -> float:
        """The monotonic time by which a call that starts now must end."""
        return time.monotonic() + self.timeout_s

    def jitter(self) -> float:
        """A random factor from 0.5 to 1, so that waiting clients do not return in step."""
        return self._random.uniform(0.5, 1.0)

    def retry_state(self, name: str, *, uncertain: bool = False) -> RetryState:
        """The retry state of a call of that method that starts now."""
        started_s = time.monotonic()
        return RetryState(
            RULES[name],
            started_s,
            started_s + self.timeout_s,
            self._random.random,
            self._endpoints.contacted,
            uncertain,
        )

    # -- Calls

    async def unary(
        self,
        name: str,
        request: Any,
        *,
        stale: bool = False,
        retry: RetryState | None = None,
        attempt: Attempt | None = None,
    ) -> Any:
        """The response to a unary call, after as many attempts as its rule and time allow.

        attempt: makes one in another way. Raises FailedAttempt only when the op id of a commit has
        expired: then the request must change.
        """
        retry = retry or self.retry_state(name)
        attempt = attempt or self._transport.call
        if stale:
            request = self._asking_for_seen(request)
        while True:
            address = "" if stale else self._endpoints.proven_leader
            if not address:
                address = await self.choose_node(retry, leader=not stale)
            now_s = time.monotonic()
            try:
                response = await attempt(address, _SPECS[name], request, retry.timeout_s(now_s))
            except FailedAttempt as failure:
                self.note_failure(address, failure)
                if failure.needs_new_op_id and name == "Commit":
                    raise
                await self.pause_or_raise(retry, failure)
                continue
            if stale:
                self._note_seen(response)
            if address != self._endpoints.proven_leader:
                self.note_success(address, as_leader=not stale)
            if now_s >= self._members_expire_s:
                await self.refresh_members(address)
            return response

    async def collect(self, request: Any) -> list[Any]:
        """All messages of a finite stream, from one attempt: they speak for one commit_ts."""
        name = method_of(request)
        retry = self.retry_state(name)

        async def attempt(address: str, *_: object) -> list[Any]:
            timeout_s = retry.time_left_s(time.monotonic())
            return [message async for message in self.stream(name, address, request, timeout_s)]

        messages: list[Any] = await self.unary(
            name, request, stale=is_stale(request), retry=retry, attempt=attempt
        )
        return messages

    async def call_node(self, name: str, address: str, request: Any, timeout_s: float) -> Any:
        """One attempt of a unary call at this node only; raises its error."""
        try:
            return await self.call(name, request, address, timeout_s)
        except FailedAttempt as failure:
            raise failure.error from None

    def call(self, name: str, request: Any, address: str, timeout_s: float) -> Awaitable[Any]:
        """One attempt of a unary call at this node: its response, or FailedAttempt."""
        return self._transport.call(address, _SPECS[name], request, timeout_s)

    def stream(
        self, name: str, address: str, request: Any, timeout_s: float | None = None
    ) -> AsyncGenerator[Any, None]:
        """The messages of one attempt of a streamed call; it fails after `timeout_s`."""
        stale = is_stale(request)
        if stale:
            request = self._asking_for_seen(request)
        messages = self._transport.stream(address, _SPECS[name], request, timeout_s)
        return self._noted(messages) if stale else messages

    def resume(
        self, name: str, position: StreamPosition, *, stale: bool, follow: bool = False
    ) -> AsyncGenerator[Iterable[Any], None]:
        """Yields the new items of each message of a long stream, to its end; `follow`: it has none.

        Raises when no node answers within the client's timeout.
        """
        return resume_stream(self, name, position, stale=stale, follow=follow)

    def sleep(self, wait_s: float) -> Awaitable[None]:
        return self._transport.sleep(wait_s)

    async def pause_or_raise(self, retry: RetryState, failure: FailedAttempt) -> None:
        """Waits before the next attempt, or raises the final error."""
        now_s = time.monotonic()
        delay_s = retry.next_delay_s(failure, now_s)
        if retry.is_to_be_logged(now_s):
            _log.info("retrying: %s", failure.error)
        await self.sleep(delay_s)

    def _asking_for_seen(self, request: Any) -> Any:
        """A stale request, encoded or not, that asks for no earlier state than those before it."""
        if isinstance(request, bytes):
            # Encoded fields may be appended; only gets come encoded.
            return request + state.GetRequest(at_least=self._seen_ts).SerializeToString()
        if hasattr(request, "at_least"):
            request.at_least = self._seen_ts
        return request

    async def _noted(self, messages: AsyncGenerator[Any, None]) -> AsyncGenerator[Any, None]:
        async with aclosing(messages):
            async for message in messages:
                self._note_seen(message)
                yield message

    def _note_seen(self, response: Any) -> None:
        served_at = getattr(response, "served_at", 0)
        if served_at:
            self._transport.is_bound = True
        with self._lock:
            self._seen_ts = max(self._seen_ts, served_at)

    # -- Nodes

    async def choose_node(self, retry: RetryState, *, leader: bool) -> str:
        """The address to call now; waits, within the time left, while all nodes are backed off."""
        now_s = time.monotonic()
        with self._lock:
            address, wait_s = self._endpoints.choose(now_s, leader=leader)
        if wait_s > 0:
            await self.sleep(min(wait_s, retry.patience_s(now_s)))
        return address

    def note_success(self, address: str, *, as_leader: bool) -> None:
        """Records that the node answered; `as_leader`: only a leader can have given the answer."""
        if as_leader:
            self._transport.is_bound = True
        with self._lock:
            self._endpoints.succeeded(address, as_leader=as_leader)

    def note_failure(self, address: str, failure: FailedAttempt) -> None:
        """Records a broken connection, a time-out or a refusal, which may name the leader."""
        with self._lock:
            if failure.broken or failure.retry:
                self._members_expire_s = self._members_learned_s + MEMBERS_AGE_IN_DOUBT_S_MAX
            if failure.broken or failure.timed_out:
                self._endpoints.contacted |= failure.reached
                self._endpoints.failed(address, time.monotonic(), timed_out=failure.timed_out)
            elif isinstance(failure.error, OverloadedError):
                self._endpoints.overloaded(address)
            elif failure.retry:
                self._endpoints.redirected(address, failure.leader_address, failure.leader_term)
            else:
                self._endpoints.succeeded(address, as_leader=False)

    def doubt(self, address: str) -> None:
        """Has the next call ask first which cluster is there: the node ended a stream, so it may
        have been replaced."""
        self._transport.doubt(address)

    def addresses(self) -> tuple[str, ...]:
        """All known nodes."""
        with self._lock:
            return self._endpoints.addresses

    def learn_members(self, addresses: list[str]) -> None:
        """Takes over the members' client addresses, as a node reports them."""
        with self._lock:
            self._endpoints.set_members(addresses)

    async def status(self) -> cluster.StatusResponse:
        """What a node knows of the cluster; learns the members and the leader from it."""

        async def attempt(address: str, *call: Any) -> cluster.StatusResponse:
            status: cluster.StatusResponse = await self._transport.call(address, *call)
            leads = status.role == cluster.ROLE_LEADER
            self.learn_members([member.client_address for member in status.members])
            with self._lock:
                self._endpoints.expect_leader(address if leads else status.leader_address)
            return status

        status: cluster.StatusResponse = await self.unary(
            "Status", cluster.StatusRequest(), stale=True, attempt=attempt
        )
        return status

    async def epoch(self) -> int:
        """The cluster's epoch, the first number of its fencing tokens.

        Only the leader's response counts, and it binds this client to that cluster. Another node
        may have no state yet, or be left over from the cluster before a restore.
        """

        async def attempt(address: str, *call: Any) -> cluster.StatusResponse:
            status: cluster.StatusResponse = await self._transport.call(address, *call)
            if status.role != cluster.ROLE_LEADER:
                raise status_codes.not_leader(address, status)
            return status

        if self._epoch is None:
            status = await self.unary("Status", cluster.StatusRequest(), attempt=attempt)
            self._epoch = status.epoch
        return self._epoch

    async def status_of(self, address: str, timeout_s: float) -> cluster.StatusResponse:
        """What this node says of itself, also one of another cluster; raises its error."""
        try:
            return await self._transport.status(address, timeout_s)
        except FailedAttempt as failure:
            raise failure.error from None

    async def refuse_mixed_clusters(self, status: cluster.StatusResponse) -> None:
        """Raises MixedClustersError if a given address leads to another cluster than this status.

        Only addresses of no connected member are asked, for a recovered cluster may have those of
        members that were lost. What does not answer is no obstacle. After that, this client belongs
        to the cluster for good.
        """
        members = {
            member.client_address
            for member in status.members
            if member.connected or member.name == status.name
        }
        given = self._endpoints.configured
        strangers = [address for address in given if address not in members]
        self._transport.is_bound = True
        if not status.cluster_id or len(given) == 1:
            return
        for address in strangers:
            try:
                other = await self.status_of(address, MEMBERS_TIMEOUT_S / len(strangers))
            except StatehouseError:
                continue
            # Without a leader it takes no writes, like a node left over from a lost cluster.
            if other.leader_name and other.cluster_id not in ("", status.cluster_id):
                raise MixedClustersError(
                    f"{address} belongs to cluster {other.cluster_id}, {status.leader_address} to "
                    f"{status.cluster_id}, and both accept writes: remove one of them from "
                    "STATEHOUSE_URL, or stop the one that was replaced"
                )

    async def refresh_members(self, address: str) -> None:
        """Asks a node that has just answered for the members, if the list is old."""
        now_s = time.monotonic()
        with self._lock:
            if now_s < self._members_expire_s:
                return
            self._members_learned_s, self._members_expire_s = now_s, now_s + MEMBERS_AGE_S_MAX
        try:
            status: cluster.StatusResponse = await self.call(
                "Status", cluster.StatusRequest(), address, MEMBERS_TIMEOUT_S
            )
        except FailedAttempt:
            return
        # A node without a leader may have been removed, or be out of date.
        if status.leader_name:
            self.learn_members([member.client_address for member in status.members])


def is_stale(request: Any) -> bool:
    """Whether any node may answer the request, even one that lags behind."""
    return bool(getattr(request, "consistency", 0) == common.CONSISTENCY_STALE)


def method_of(request: Any) -> str:
    """``GetRequest`` -> ``Get``."""
    return type(request).__name__.removesuffix("Request")
