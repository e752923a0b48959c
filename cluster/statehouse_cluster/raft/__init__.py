"""Raft, built on pysyncobj. No other package imports the library. Start reading at node.py."""

import _socket
import socket

import pysyncobj  # noqa: F401 - imported first, so that its side effect can be undone

# On every platform, pysyncobj 0.3.17 replaces this function with one that works only on Windows.
socket.inet_ntop = _socket.inet_ntop
