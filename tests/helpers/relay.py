"""A TCP relay that can stop or slow down data, for partitions and slow links without root."""

import contextlib
import socket
import threading
import time


class Relay:
    """Relays connections from `address` to `target`. A context manager."""

    def __init__(self, target: str, listen_port: int = 0) -> None:
        host, _, port = target.rpartition(":")
        self._target = host, int(port)
        self._listener = socket.create_server(("127.0.0.1", listen_port))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._is_open = threading.Event()
        self._is_open.set()
        self.response_bytes = 0
        self.response_bytes_per_s: float | None = None
        """The bandwidth from the target, which all connections share."""
        self._downlink = threading.Lock()

    def __enter__(self):
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *_):
        _shut_down(self._listener)
        self._listener.close()

    @contextlib.contextmanager
    def cut(self):
        """Hold back all data. The connections stay open, as they do in a real partition."""
        self._is_open.clear()
        try:
            yield
        finally:
            self._is_open.set()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with client, contextlib.suppress(OSError), socket.create_connection(self._target) as server:
            responses = threading.Thread(
                target=self._copy, args=(server, client, True), daemon=True
            )
            responses.start()
            self._copy(client, server)
            responses.join()

    def _copy(
        self, source: socket.socket, destination: socket.socket, is_response: bool = False
    ) -> None:
        with contextlib.suppress(OSError):
            destination.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(65536):
                self._is_open.wait()
                if is_response:
                    self._pass_downlink(len(data))
                destination.sendall(data)
        _shut_down(destination)

    def _pass_downlink(self, size_bytes: int) -> None:
        with self._downlink:
            self.response_bytes += size_bytes
            if self.response_bytes_per_s:
                time.sleep(size_bytes / self.response_bytes_per_s)


def _shut_down(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
