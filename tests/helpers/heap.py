"""Measures this process's heap, including allocations made outside Python."""

from __future__ import annotations

import ctypes

_FIELDS = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"


class _Mallinfo(ctypes.Structure):
    _fields_ = tuple((name, ctypes.c_size_t) for name in _FIELDS.split())


_libc = ctypes.CDLL("libc.so.6")
_libc.mallinfo2.restype = _Mallinfo


def allocated_bytes():
    """Return the bytes currently allocated through glibc's malloc."""
    info = _libc.mallinfo2()
    return info.uordblks + info.hblkhd
