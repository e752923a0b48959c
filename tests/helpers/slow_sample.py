"""A pytest plugin that marks a twentieth of the slow tests as `sampled`, for the short CI run.

The environment variable SLOW_SAMPLE, from 0 to 19, says which. tests/conftest.py and
scripts/conformance load the plugin.
"""

import os
import zlib

import pytest

SAMPLES = 20
TIME_LIMIT_MAX_S = 600
"""A test that sets a higher limit for itself needs more than a few minutes, and is in no sample."""


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "sampled: a slow test that SLOW_SAMPLE has chosen")


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.get_closest_marker("slow") and _sample_of(item) == _chosen_sample():
        limit = item.get_closest_marker("timeout")
        if limit is None or limit.args[0] <= TIME_LIMIT_MAX_S:
            item.add_marker("sampled")


def _sample_of(item: pytest.Item) -> int:
    return zlib.crc32(item.nodeid.encode()) % SAMPLES


def _chosen_sample() -> int | None:
    text = os.environ.get("SLOW_SAMPLE")
    if not text:
        return None
    if text not in map(str, range(SAMPLES)):
        pytest.exit(f"SLOW_SAMPLE is {text!r}, but must be from 0 to {SAMPLES - 1}", returncode=4)
    return int(text)
