"""The quickstart's checks detect a history that differs from the acknowledged commits."""

import json
from importlib.machinery import SourceFileLoader
from importlib.util import module_from_spec, spec_from_loader
from pathlib import Path

import pytest

SCRIPT = Path(__file__).resolve().parents[3] / "scripts" / "quickstart"


@pytest.fixture(scope="module")
def quickstart():
    loader = SourceFileLoader("quickstart_script", str(SCRIPT))
    module = module_from_spec(spec_from_loader(loader.name, loader))
    loader.exec_module(module)
    return module


def _event(commit_ts, **versions):
    operations = [{"key": key, "version": version} for key, version in versions.items()]
    return {"commit_ts": commit_ts, "operations": operations}


EVENTS = [_event(1, a=1, b=1), _event(2, a=2), _event(3, b=2)]
ACKNOWLEDGED = {1: {"a": 1, "b": 1}, 2: {"a": 2}, 3: {"b": 2}}


def test_matching_history_passes(quickstart):
    quickstart.check(EVENTS, ACKNOWLEDGED)


@pytest.mark.parametrize(
    ("events", "acknowledged", "message"),
    [
        (EVENTS[:2], ACKNOWLEDGED, "lost"),
        (EVENTS, {1: ACKNOWLEDGED[1], 2: ACKNOWLEDGED[2]}, "unexpected commits"),
        ([EVENTS[0], EVENTS[2]], {1: ACKNOWLEDGED[1], 3: ACKNOWLEDGED[3]}, "are not 1, 2, 3"),
        ([EVENTS[0], EVENTS[0]], {1: ACKNOWLEDGED[1]}, "are not 1, 2, 3"),
        (EVENTS, {**ACKNOWLEDGED, 2: {"a": 3}}, "differ from their acknowledgements"),
        ([_event(1, a=1), _event(2, a=1)], {1: {"a": 1}, 2: {"a": 1}}, "out of sequence"),
        ([_event(1, a=1), _event(2, a=3)], {1: {"a": 1}, 2: {"a": 3}}, "out of sequence"),
    ],
)
def test_each_difference_is_reported(quickstart, events, acknowledged, message):
    with pytest.raises(quickstart.StepError, match=message):
        quickstart.check(events, acknowledged)


def test_diverged_nodes_fail(quickstart, monkeypatch):
    monkeypatch.setattr(quickstart, "CATCH_UP_TIMEOUT_S", 0)
    matching_status = json.dumps({"nodes": [{"commit_ts": 3, "chain_head": "aa"}] * 3})
    cases = [
        matching_status.replace("aa", "bb", 1),
        matching_status.replace("3", "2", 1),
        '{"nodes": []}',
    ]

    class Stub:
        def __init__(self, output):
            self.output = output

        def ctl(self, *_):
            return self.output

    quickstart.check_nodes(Stub(matching_status), 3)
    for output in cases:
        with pytest.raises(quickstart.StepError, match="differ"):
            quickstart.check_nodes(Stub(output), 3)
