"""Stalls that can explain a lost leadership are detected."""

import os
import signal
import subprocess
import time

import pytest

from tests.helpers.stalls import STALL_S, StallDetector, retry_after_stall


def test_stopped_process_is_detected(tmp_path):
    with subprocess.Popen(["sh", "-c", "while sleep 0.02; do :; done"]) as process:
        with StallDetector(tmp_path, [process.pid]) as detector:
            os.kill(process.pid, signal.SIGSTOP)
            time.sleep(STALL_S + 0.2)
        process.kill()
    assert detector.stalled


def test_failure_is_retried_only_after_a_stall(tmp_path, monkeypatch):
    stalls = [True, False]
    monkeypatch.setattr(StallDetector, "stalled", property(lambda _: stalls.pop(0)))
    with pytest.raises(ZeroDivisionError):
        retry_after_stall(tmp_path, lambda: 1 / 0, ZeroDivisionError)
    assert stalls == []
