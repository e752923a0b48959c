"""Counts what this process holds on the heap, whether Python knows of it or not."""

from __future__ import annotations

import ctypes

_FIELDS = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"


class _Mallinfo(ctypes.Structure):
    _fields_ = tuple((name, ctypes.c_size_t) for name in _FIELDS.split())


_libc = ctypes.CDLL("libc.so.6")
_libc.mallinfo2.restype = _Mallinfo


def allocated_bytes():
    """Bytes that were asked of glibc's malloc and not given back."""
    found = _libc.mallinfo2()
    return found.uordblks + found.hblkhd
