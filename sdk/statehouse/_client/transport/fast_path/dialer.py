"""Decides when a channel's calls take the fast path, and opens it in the background."""

import logging
import threading
import time
from concurrent.futures import Future
from typing import Final, Generic, Protocol, TypeVar

from statehouse_proto.v2 import cluster_pb2 as cluster

from statehouse._client.transport import framing, routes
from statehouse._client.transport.fast_path.connection import Connection
from statehouse.config import Credentials

_log = logging.getLogger("statehouse")

CALLS_BEFORE_DIAL: Final = 8
"""A client that makes fewer calls would spend more on the connection than it saves."""

BACKOFF_MIN_S: Final = 1.0
BACKOFF_MAX_S: Final = 300.0
"""The time between two attempts doubles, until a connection has lasted or the node restarts."""


class _Exchange(Protocol):
    ended: bool
    is_stalled: bool


E = TypeVar("E", bound=_Exchange)


class Dialer(Generic[E]):
    """The fast path of one channel. No call waits for it: until it is open, they use gRPC."""

    def __init__(self, route: str) -> None:
        self._route = route
        self._lock = threading.Lock()
        self._credentials: Credentials | None = None
        self._offer: cluster.FastPath | None = None
        self._exchange: E | None = None
        self._dialed_offer: cluster.FastPath | None = None
        """The offer of the last attempt, and so of `_exchange`."""
        self._calls = 0
        self._is_dialing = self._is_closed = False
        self._dialed_s = self._backoff_s = 0.0

    def consider(self, status: cluster.StatusResponse, credentials: Credentials | None) -> None:
        """Note the offer in the status with which the channel was checked."""
        offer = status.fast_path
        # Another port means a proxy or a load balancer, which calls must not bypass.
        is_direct = self._route == routes.address_of(self._route) and self._route.endswith(
            f":{offer.grpc_port}"
        )
        with self._lock:
            self._credentials = credentials
            if not (offer.port and is_direct):
                self._offer = None
            elif self._offer is None or offer != self._offer:
                # A copy, which does not keep the status alive.
                self._offer = cluster.FastPath.FromString(offer.SerializeToString())
                self._backoff_s = 0.0

    def usable(self) -> E | None:
        """Return the exchange if calls should use it."""
        exchange = self._exchange
        if exchange is None or exchange.ended or exchange.is_stalled:
            return None
        return exchange if self._dialed_offer is self._offer else None

    def for_call(self) -> E | None:
        """Like `usable`, but also start to open the fast path if that is due."""
        exchange = self.usable()
        if exchange is None and self._offer is not None:
            self._calls += 1
            if self._calls >= CALLS_BEFORE_DIAL and (offer := self._take_offer_if_due()):
                self._start_dial(offer)
        return exchange

    def _adopt_when_open(self, dial: Future[Connection | None]) -> None:
        """Start an exchange on the connection, if there will be one, and clear `_is_dialing`."""
        raise NotImplementedError

    def _take_offer_if_due(self) -> cluster.FastPath | None:
        with self._lock:
            previous, offer, now_s = self._exchange, self._offer, time.monotonic()
            if self._is_dialing or self._is_closed or (previous and not previous.ended):
                return None
            if previous and not previous.is_stalled and now_s > self._dialed_s + framing.IDLE_S:
                self._backoff_s = 0.0
            if offer is None or now_s < self._dialed_s + self._backoff_s:
                return None
            self._backoff_s = min(max(2 * self._backoff_s, BACKOFF_MIN_S), BACKOFF_MAX_S)
            self._exchange, self._dialed_offer, self._dialed_s = None, offer, now_s
            self._is_dialing = True
            return offer

    def _start_dial(self, offer: cluster.FastPath) -> None:
        dial: Future[Connection | None] = Future()
        dial.set_running_or_notify_cancel()
        arguments = dial, self._route.rpartition(":")[0].strip("[]"), offer, self._credentials
        try:
            # A daemon, so that a port that drops packets does not delay the program's exit.
            threading.Thread(None, _dial, "statehouse-dial", arguments, daemon=True).start()
        except RuntimeError:  # The interpreter is exiting, or has too many threads.
            dial.set_result(None)
        self._adopt_when_open(dial)


def _dial(
    dial: Future[Connection | None],
    host: str,
    offer: cluster.FastPath,
    credentials: Credentials | None,
) -> None:
    connection = None
    try:
        connection = Connection(host, offer, credentials)
    except (OSError, ValueError, OverflowError) as error:
        _log.debug("using gRPC, because the fast path %s:%d failed: %s", host, offer.port, error)
    finally:
        dial.set_result(connection)
