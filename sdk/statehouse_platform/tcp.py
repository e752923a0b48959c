"""TCP options and counters."""

import socket
import struct
from typing import Any, Final

_untyped_socket: Final[Any] = socket

_LINUX_TCP_INFO: Final = struct.Struct("=120xQQ")
"""The fields tcpi_bytes_acked and tcpi_bytes_received of Linux's tcp_info."""
_MACOS_TCP_INFO: Final = struct.Struct("=64xQ16xQ")
"""The fields tcpi_txbytes and tcpi_rxbytes of macOS's tcp_connection_info."""
_TCP_RXT_CONNDROPTIME: Final = 0x80
"""From macOS's netinet/tcp.h. Python does not export it."""


def enable_keepalive(connection: socket.socket, idle_s: int, interval_s: int, count: int) -> None:
    """Probe a connection after `idle_s` of silence, and drop it after `count` lost probes."""
    idle_option = (
        _untyped_socket.TCP_KEEPIDLE
        if hasattr(socket, "TCP_KEEPIDLE")
        else _untyped_socket.TCP_KEEPALIVE
    )
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, idle_option, idle_s)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, interval_s)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, count)


def limit_retransmission(connection: socket.socket, timeout_s: float) -> None:
    """Drop the connection if sent data remains unacknowledged for this long."""
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(timeout_s * 1000))
    elif hasattr(socket, "TCP_CONNECTION_INFO"):  # Only macOS has that.
        connection.setsockopt(socket.IPPROTO_TCP, _TCP_RXT_CONNDROPTIME, round(timeout_s))


def transferred_bytes(connection: socket.socket) -> tuple[int, int] | None:
    """Return the bytes sent and received, or None if the system does not report them."""
    for option, layout in (("TCP_CONNECTION_INFO", _MACOS_TCP_INFO), ("TCP_INFO", _LINUX_TCP_INFO)):
        if hasattr(socket, option):
            info = connection.getsockopt(socket.IPPROTO_TCP, getattr(socket, option), layout.size)
            return layout.unpack(info) if len(info) == layout.size else None
    return None
