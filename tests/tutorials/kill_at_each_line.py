"""Kills a script at each line in turn, and reruns it to completion after every kill.

Usage: `kill_at_each_line.py SCRIPT NAMESPACE`. Run N uses the namespace NAMESPACE-N and gets
SIGKILL just before its Nth executed line. Lines of the SDK that send a call and wait for its
response count too, because there the outcome is unknown. Stops at the first run that completes
before being killed, and prints the number of kills.
"""

import os
import runpy
import signal
import sys
from itertools import count
from types import FrameType
from typing import Any

# Import once, before forking; each run creates its own client.
import statehouse._client.blocking.client
import statehouse._client.transport.blocking_exchange


def main(script: str, namespace: str) -> None:
    for number in count(1):
        os.environ["STATEHOUSE_NAMESPACE"] = f"{namespace}-{number}"
        exit_code = _run_in_child(script, number)
        if exit_code != -signal.SIGKILL:
            break
        exit_code = _run_in_child(script, 0)
        if exit_code:
            break
    if exit_code:
        sys.exit(f"line {number}: the script exited with {exit_code}")
    print(number - 1)


def _run_in_child(script: str, lines: int) -> int:
    """Run the script and kill it after `lines` lines (0: never); return its exit code."""
    child = os.fork()
    if child:
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    sys.argv = [script]
    if lines:
        _kill_at(lines, script)
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    runpy.run_path(script, run_name="__main__")
    sys.settrace(None)
    sys.exit()


def _kill_at(lines: int, script: str) -> None:
    remaining = lines
    call_code = statehouse._client.transport.blocking_exchange.Exchange.call.__code__

    def enter(frame: FrameType, _event: str, _argument: Any) -> Any:
        code = frame.f_code
        return at_line if code is call_code or code.co_filename == script else None

    def at_line(_frame: FrameType, event: str, _argument: Any) -> Any:
        nonlocal remaining
        if event == "line":
            remaining -= 1
            if not remaining:
                os.kill(os.getpid(), signal.SIGKILL)
        return at_line

    sys.settrace(enter)


if __name__ == "__main__":
    main(*sys.argv[1:])
