"""What the blocking and the asyncio transport for a data directory have in common.

The death of the node is handled like a failover: calls in flight fail, their next attempt starts
another node, and op ids (idempotency keys) keep commits from being applied twice.
"""

import os
import socket
import threading
import time
import weakref
from collections.abc import AsyncGenerator, Awaitable
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any, ClassVar, Final, Protocol

from statehouse_platform import IS_POSIX, NODE_NEEDS_POSIX, unix_socket
from statehouse_proto import frames, local_socket
from statehouse_proto.services import CLUSTER_SERVICE, Method, methods
from statehouse_proto.v2 import cluster_pb2 as cluster
from statehouse_proto.v2 import common_pb2 as common

from statehouse import errors
from statehouse._client.transport import after_fork, signal_safety, status_codes
from statehouse._client.transport.channel import CallSpec
from statehouse._client.transport.deadline import Deadline
from statehouse._client.transport.failure import Certainty, FailedAttempt
from statehouse._client.transport.idle_timeouts import IdleTimeouts
from statehouse._client.transport.local import departure, launcher, reopening
from statehouse._shared import version
from statehouse.config import ClientConfig
from statehouse.limits import MESSAGE_BYTES_MAX, STREAM_MESSAGE_BYTES_MAX

_STATUS_SPEC: Final = CallSpec(methods(CLUSTER_SERVICE)["Status"], False, None)

_START_ATTEMPTS_MAX: Final = 5
"""A node may exit before the client has connected, for example if another client closes it."""

_NO_SIGPIPE: Final[int] = getattr(socket, "MSG_NOSIGNAL", 0)


class _History:
    """The newest commit that any of a client's connections has seen."""

    def __init__(self) -> None:
        self.head = frames.Head()
        self.after_fork()
        after_fork.register(self)

    def after_fork(self) -> None:
        self._lock = threading.RLock()

    def advance(self, head: frames.Head) -> None:
        with self._lock:
            self.head = max(self.head, head)


class Connection:
    """A socket to the node. It is closed when garbage-collected, and not shared across a fork."""

    def __init__(self, sock: socket.socket, history: _History) -> None:
        self.socket = sock
        self._history = history
        self.parser = frames.Parser(STREAM_MESSAGE_BYTES_MAX)
        self.call_ids = count(1)
        self._pid = os.getpid()
        weakref.finalize(self, sock.close).atexit = False
        after_fork.register(self)

    def send(self, data: bytes | bytearray) -> int:
        return self.socket.send(data, _NO_SIGPIPE)

    def send_all(self, data: bytes) -> None:
        self.socket.sendall(data, _NO_SIGPIPE)

    def receive(self) -> list[frames.Frame]:
        """Read once, and return the completed frames. Raises OSError."""
        data = self.socket.recv(frames.READ_BYTES)
        if not data:
            raise ConnectionResetError("the node closed the connection")
        received = []
        for frame in self.parser.feed(data):
            if frame[1] == frames.HEAD:
                self._history.advance(frames.Head.decode(frame[2]))
            else:
                received.append(frame)
        return received

    def continues(self, head: frames.Head) -> bool:
        """Ask whether the node's history contains this commit. Blocks. Raises OSError."""
        self.send_all(head.encode(frames.CHECK))
        while data := self.socket.recv(frames.READ_BYTES):
            for _, kind, body in self.parser.feed(data):
                if kind == frames.HEAD:
                    head = frames.Head.decode(body)
                elif body:
                    return False
                else:
                    self._history.advance(head)
                    return True
        raise ConnectionResetError("the node closed the connection")

    @property
    def is_of_this_process(self) -> bool:
        """False in a forked child, where a finalizer may run before `after_fork` does."""
        return os.getpid() == self._pid

    def shut_down(self) -> None:
        """End the connection from any thread, and wake its reader."""
        if self.is_of_this_process:
            with suppress(OSError):
                self.socket.shutdown(socket.SHUT_RDWR)

    def after_fork(self) -> None:
        # Keep the descriptor's number in use, because inherited objects still refer to it.
        if self.socket.fileno() >= 0:
            with unix_socket.create() as unconnected:
                os.dup2(unconnected.fileno(), self.socket.fileno(), inheritable=False)


class _Connections:
    """A client's connections. Its finalizer holds them, so they outlive a dropped client."""

    def __init__(self, directory: Path) -> None:
        self.keeps_node_if_dropped = False
        self.used_at_s = 0.0
        self.newest: Connection | None = None
        """Keeps the node running, for example between two calls of `asyncio.run`."""
        self._directory = directory
        self._all: list[weakref.ref[Connection]] = []

    def add(self, connection: Connection) -> None:
        self._all.append(weakref.ref(connection, self._all.remove))

    def shut_down(self, *, except_for: Connection | None = None) -> None:
        self.newest = None
        for reference in self._all.copy():
            connection = reference()
            if connection is not None and connection is not except_for:
                connection.shut_down()

    def on_client_dropped(self) -> None:
        kept = self.newest if self.keeps_node_if_dropped else None
        if kept is not None and kept.is_of_this_process:
            reopening.kept_connection.keep(self._directory, kept, self.used_at_s)
        # An event loop would keep its connection alive.
        self.shut_down(except_for=kept)


class Call(Protocol):
    """A call in flight."""

    def read(self) -> Awaitable[frames.Frame]:
        """Return its next MESSAGE or END. Raises OSError, including TimeoutError."""

    def acknowledge(self) -> None: ...

    def finish(self) -> None:
        """Release the call, and cancel it if it has not ended."""


class LocalTransport:
    """One client's connections to the node of a data directory. Mirrors `ChannelPool`."""

    client: ClassVar[str]
    """The name of the client's class, for errors."""
    has_exchange: ClassVar[bool] = False
    """All calls share the socket, so a stream costs no more than any other call."""

    def __init__(self, directory: Path, config: ClientConfig) -> None:
        self._directory = directory
        self._address = str(directory)
        self._config = config
        self._closed = False
        self.cluster_id = ""
        self._history = _History()
        self.is_cluster_pinned = True
        self._connections = _Connections(directory)
        weakref.finalize(self, self._connections.on_client_dropped).atexit = False
        self.after_fork()
        after_fork.register(self)

    def after_fork(self) -> None:
        """Start without connections."""
        self._start_lock = threading.RLock()  # A signal handler may call close().
        self._has_connected = False

    def keep_node_if_dropped(self, keeps_node: bool) -> None:
        """Set whether the node keeps running if this client is dropped without `close()`."""
        self._connections.keeps_node_if_dropped = keeps_node

    @property
    def is_node_kept(self) -> bool:
        """Whether this process keeps the node running for a client that was dropped."""
        return reopening.kept_connection.is_for(self._directory)

    def start(self, request: bytes, timeout_s: float | None) -> Awaitable[Call]:
        """Send the body of a CALL frame. The timeout starts once connected."""
        raise NotImplementedError

    def sleep(self, wait_s: float) -> Awaitable[None]:
        raise NotImplementedError

    async def call(
        self, address: str, spec: CallSpec, request: Any, timeout_s: float, deadline_s: float = 0.0
    ) -> Any:
        """Make one attempt of a unary call. Raises FailedAttempt.

        It waits until `deadline_s` if there is one: no other node could respond sooner.
        """
        timeout_s = max(timeout_s, deadline_s - time.monotonic())
        call = await self.start(self._encode(address, spec.method, request), timeout_s)
        message = b""
        try:
            while (frame := await call.read())[1] == frames.MESSAGE:
                message = frame[2]
        except OSError as error:
            raise self._failure(error) from None
        finally:
            call.finish()
        self._check_end(frame[2])
        response = spec.method.response.FromString(message)
        if isinstance(response, cluster.StatusResponse):
            # Also when statehoused serves the directory, this client must keep using the socket.
            response.leader_address = self._address
            for member in response.members:
                member.client_address = self._address
        return response

    async def stream(
        self,
        address: str,
        spec: CallSpec,
        request: Any,
        timeout_s: float | None,
        idle_timeouts: IdleTimeouts | None = None,
    ) -> AsyncGenerator[Any, None]:
        """Yield the messages of one attempt of a streaming call, which fails after `timeout_s`.

        `idle_timeouts` limits the whole call here, because a local stream is cheap to reopen.
        """
        if idle_timeouts is not None and (timeout_s is None or idle_timeouts.first_s < timeout_s):
            timeout_s = idle_timeouts.first_s
        call = await self.start(self._encode(address, spec.method, request), timeout_s)
        consumed_bytes = 0
        try:
            while (frame := await call.read())[1] == frames.MESSAGE:
                consumed_bytes += frames.window_bytes(frame[2])
                while consumed_bytes >= frames.ACKNOWLEDGE_BYTES:
                    consumed_bytes -= frames.ACKNOWLEDGE_BYTES
                    call.acknowledge()
                yield spec.method.response.FromString(frame[2])
        except OSError as error:
            raise self._failure(error) from None
        finally:
            call.finish()
        self._check_end(frame[2])

    def status(self, address: str, timeout_s: float) -> Awaitable[cluster.StatusResponse]:
        """Fetch the node's status. Raises FailedAttempt."""
        return self.call(address, _STATUS_SPEC, cluster.StatusRequest(), timeout_s)

    def require_recheck(self, address: str) -> None:
        """Do nothing: every new connection is checked, and none reconnects by itself."""

    def take_members_checksum(self, address: str) -> int:
        """Return 0, for unknown: only an exchange carries the checksum."""
        return 0

    def redial(self, address: str) -> None:
        """Do nothing: the socket always leads to the same node."""

    def _encode(self, address: str, method: Method, request: Any) -> bytes:
        body: bytes = request if isinstance(request, bytes) else request.SerializeToString()
        if self._closed:
            raise self._client_closed(Certainty.NOT_APPLIED)
        if address != self._address:
            text = f"this client is for {self._address}; create another one for {address}"
            raise _not_sent(errors.InvalidRequestError(text))
        if len(body) > MESSAGE_BYTES_MAX:
            text = f"the request takes {len(body)} bytes; at most {MESSAGE_BYTES_MAX} are allowed"
            limit = "message_bytes_max", MESSAGE_BYTES_MAX, len(body)
            raise _not_sent(errors.TooLargeError(text, *limit))
        self._connections.used_at_s = time.monotonic()
        return b"%s\n%s" % (method.path.encode(), body)

    def _check_end(self, body: bytes) -> None:
        if body:
            details = common.ErrorDetails.FromString(body[1:])
            raise status_codes.exchange_failure(details, body[0], self._address)

    def _failure(self, error: OSError) -> FailedAttempt:
        signal_safety.reraise_if_from_handler(error)
        if self._closed:
            return self._client_closed(Certainty.MAYBE_APPLIED)
        if isinstance(error, TimeoutError):
            return status_codes.timed_out(self._address)
        return FailedAttempt(self._node_exited(), True, Certainty.MAYBE_APPLIED, broken=True)

    def _node_exited(self) -> errors.StatehouseError:
        log = self._directory / local_socket.LOG_FILE
        return errors.UnavailableError(f"the node of {self._address} exited; see {log}")

    def _disconnect(self) -> None:
        self._closed = True
        self._connections.shut_down()

    def _client_closed(self, certainty: Certainty) -> FailedAttempt:
        error = errors.StatehouseError(f"this client is closed; create a new {self.client}()")
        return FailedAttempt(error, False, certainty)

    # -- These methods block.

    def _connect(self) -> Connection:
        """Connect, starting the node if necessary. Raises FailedAttempt."""
        deadline = Deadline(time.monotonic(), self._config.timeout_s)
        try:
            with self._start_lock:
                sock, hello = self._wait_for_node(deadline)
                return self._adopt(Connection(sock, self._history), hello)
        except errors.DataDirectoryError as error:
            raise _not_sent(error) from None
        except TimeoutError as error:
            signal_safety.reraise_if_from_handler(error)
            raise _not_sent(
                errors.DeadlineExceededError(
                    f"the node of {self._address} did not respond within"
                    f" {self._config.timeout_s:g} s; it may still be starting, so try again"
                )
            ) from None

    def _adopt(self, connection: Connection, hello: frames.Hello) -> Connection:
        self._connections.add(connection)
        try:
            self._check_node(hello)
            if not self._has_connected:
                self._has_connected = True
                departure.register(self._directory, self._config.timeout_s)
            self._check_history(connection)
            if self._closed:
                raise self._client_closed(Certainty.NOT_APPLIED)
        except FailedAttempt:
            connection.shut_down()
            raise
        self._connections.newest = connection
        return connection

    def _wait_for_node(self, deadline: Deadline) -> tuple[socket.socket, frames.Hello]:
        while True:
            try:
                return self._find_or_start_node(deadline.at_s)
            except TimeoutError as error:
                signal_safety.reraise_if_from_handler(error)
                if not deadline.extend_if_stalled(time.monotonic()):
                    raise

    def _find_or_start_node(self, deadline_s: float) -> tuple[socket.socket, frames.Hello]:
        if not IS_POSIX:
            raise launcher.cannot_open(self._directory, NODE_NEEDS_POSIX)
        starts = 0
        while True:
            if self._closed:
                raise self._client_closed(Certainty.NOT_APPLIED)
            timeout_s = max(deadline_s - time.monotonic(), 0.001)
            try:
                sock, hello = local_socket.connect(self._directory, timeout_s)
            except TimeoutError:
                raise
            except OSError as error:
                if starts == _START_ATTEMPTS_MAX:
                    reason = f"cannot connect to its node: {error}"
                    raise launcher.cannot_open(self._directory, reason) from None
            else:
                # A client that has connected before is replacing a node that crashed.
                if starts and not self.cluster_id:
                    reopening.count_start(self._directory, hello)
                return sock, hello
            if self.cluster_id and not os.path.exists(self._directory):
                reason = "it was moved or deleted while this client was open; create a new client"
                raise launcher.cannot_open(self._directory, reason)
            starts += 1
            with suppress(ConnectionResetError):
                launcher.start_node(self._directory, self._config.node_python, timeout_s)

    def _check_node(self, hello: frames.Hello) -> None:
        if hello.version != version.__version__:
            raise _not_sent(
                launcher.cannot_open(
                    self._directory,
                    f"process {hello.pid} has it open with Statehouse {hello.version}, but this"
                    f" client is {version.__version__}; close the programs that use it, or"
                    " install the same version for all of them",
                )
            )
        self.cluster_id = self.cluster_id or hello.cluster_id
        if hello.cluster_id != self.cluster_id:
            raise self._replaced("another directory")

    def _check_history(self, connection: Connection) -> None:
        head = self._history.head
        try:
            is_continued = not head.commit_ts or connection.continues(head)
        except OSError as error:
            failure = self._failure(error)
            raise FailedAttempt(
                failure.error, failure.retry, Certainty.NOT_APPLIED, broken=failure.broken
            ) from None
        if not is_continued:
            raise self._replaced(f"a copy without commit {head.commit_ts}")

    def _replaced(self, replacement: str) -> FailedAttempt:
        return _not_sent(
            errors.HistoryReplacedError(
                f"{self._address} was replaced by {replacement} while this client was open; create"
                " a new client and reread the state you depend on"
            )
        )

    def _leave(self) -> None:
        """After `_disconnect`: if no other client is left, wait until the node has exited."""
        with self._start_lock:
            has_connected, self._has_connected = self._has_connected, False
            self._connections.newest = None  # A call may have been connecting meanwhile.
        # Give up the connection that was kept for a dropped integration. That is safe even if
        # another client is still open, because that one keeps the node running by itself.
        was_kept = reopening.kept_connection.on_close(self._directory)
        if has_connected:
            departure.unregister(self._directory, self._config.timeout_s)
        if has_connected or was_kept:
            departure.leave(self._directory, self._config.timeout_s)


def _not_sent(error: errors.StatehouseError) -> FailedAttempt:
    return FailedAttempt(error, False, Certainty.NOT_APPLIED)
