"""What excuses a leader that lost its lead is not overlooked."""

import os
import signal
import subprocess
import time

import pytest

from tests.helpers.stalls import SILENCE_S, StallDetector, measured


def test_a_process_that_stands_still_is_noticed(tmp_path):
    with subprocess.Popen(["sh", "-c", "while sleep 0.02; do :; done"]) as process:
        with StallDetector(tmp_path, [process.pid]) as standstill:
            os.kill(process.pid, signal.SIGSTOP)
            time.sleep(SILENCE_S + 0.2)
        process.kill()
    assert standstill.stalled


def test_what_fails_is_measured_again_only_after_a_standstill(tmp_path, monkeypatch):
    stood_still = [True, False]
    monkeypatch.setattr(StallDetector, "stalled", property(lambda _: stood_still.pop(0)))
    with pytest.raises(ZeroDivisionError):
        measured(tmp_path, lambda: 1 / 0, ZeroDivisionError)
    assert stood_still == []
