"""The operator's shell, into which the tests paste the code blocks of the guides."""

import os
import shlex
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.helpers import markdown
from tests.helpers.machines import text_after

WAIT_S = 900.0
"""Only a failing test waits this long. Kubernetes takes minutes to give up a host."""

WEB_CERTIFICATE = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=web"
    " -addext subjectAltName=DNS:web -addext keyUsage=digitalSignature,keyCertSign"
    " -keyout tls.key -out tls.crt"
)


def guide(lead_in: str) -> str:
    """Return the first code block after these words of the operations guide."""
    return markdown.snippets(lead_in, text_after(lead_in))[0].code


def wait_for(condition: Callable[[], object], description: str):
    """Return the first true result. Polls slowly, because most conditions here start a program."""
    deadline_s = time.monotonic() + WAIT_S
    while not (result := condition()):
        assert time.monotonic() < deadline_s, f"timed out waiting until {description}"
        time.sleep(2)
    return result


@dataclass
class Script:
    """Commands that are running. Their output is what follows `offset` in `log`."""

    process: subprocess.Popen
    log: Path
    offset: int

    def output(self) -> str:
        return self.log.read_bytes()[self.offset :].decode(errors="replace")

    def wait_for_output(self, text: str) -> None:
        wait_for(lambda: text in self.output() or self.process.poll() is not None, repr(text))
        assert text in self.output(), self.output()

    def finish(self, *, succeeds: bool = True) -> str:
        """Wait for the end, check the exit code, and return the output."""
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(WAIT_S)
        code, output = self.process.returncode, self.output()
        assert code is not None, f"it did not end; see {self.log}:\n{output[-4000:]}"
        assert (code == 0) == succeeds, f"exit code {code}; see {self.log}:\n{output[-4000:]}"
        return output


@dataclass
class Shell:
    """Runs each script in a new Bash, one at a time, and appends it and its output to `log`."""

    directory: Path
    log: Path
    preamble: str = ""
    """What the guide says to begin each session with."""
    host: str = ""
    """Where to run, if not on the operator's machine."""

    def run(self, *steps: str) -> str:
        """Run commands, each of which must succeed, and return their output."""
        report_failure = """trap 'echo "failed: $BASH_COMMAND" >&2' ERR"""
        with self.paste("set -euo pipefail", report_failure, *steps) as script:
            return script.finish()

    def fails(self, block: str) -> str:
        """Paste a block that must end with a failure, and return its output."""
        with self.paste(block) as script:
            return script.finish(succeeds=False)

    @contextmanager
    def paste(self, *steps: str) -> Iterator[Script]:
        """Start commands in a shell that goes on after a failure, as a terminal does."""
        text = "\n".join(steps)
        enter = f"cd {shlex.quote(str(self.directory))} || exit"
        bash = ["bash", "-c", f"{enter}\n{self.preamble}\n{text}"]
        arguments = ["ssh", f"root@{self.host}", shlex.join(bash)] if self.host else bash
        with self.log.open("a") as log:
            print(f"\n==> {time.strftime('%X')}\n{text}\n--", file=log, flush=True)
            offset = log.tell()
            process = subprocess.Popen(
                arguments, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0
            )
        try:
            yield Script(process, self.log, offset)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
