"""Replaces the team tutorial's tool. Each call is a line in a file, outside the store.

A question is a behavior and a task's name, such as `kill task/17`.
"""

import json
import os
import signal
import time
import uuid
from pathlib import Path


class RateLimited(Exception):
    pass


def ask(question, sources, idempotency_key):
    behavior, task = question.split()
    receipt = uuid.uuid4().hex  # This service ignores idempotency keys.
    call = {"task": task, "key": idempotency_key, "receipt": receipt}
    with Path("calls.log").open("a") as log:
        log.write(json.dumps(call | {"pid": os.getpid(), "time": time.time()}) + "\n")
    marker = Path(idempotency_key)
    is_first = not marker.exists()
    marker.touch()
    if behavior == "refuse" or (behavior == "limit" and is_first):
        raise RateLimited("429")
    if behavior in ("kill", "stop") and is_first:
        signal.raise_signal(signal.SIGKILL if behavior == "kill" else signal.SIGSTOP)
    return receipt
