"""A clock for in-process nodes that does not depend on the speed of the machine."""

import itertools
from functools import partial
from types import SimpleNamespace

import pytest
from statehouse_server.rpc import api
from statehouse_server.rpc.services import range_reads, reads

_READING_S = 1e-6


@pytest.fixture
def counted_clock(monkeypatch):
    """Nodes cut their reads into turns and replies by a clock that advances with each reading.

    So the cuts are the same on every run. No time passes while a node waits, so this does not suit
    tests of keepalives or of a watch's progress.
    """
    readings = itertools.count()

    def now_s():
        return next(readings) * _READING_S

    monkeypatch.setattr(api, "Pacer", partial(api.Pacer, now_s=now_s, cpu_time_s=now_s))
    for module in (range_reads, reads):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=now_s, thread_time=now_s))
