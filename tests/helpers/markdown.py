"""Runs the Python and shell snippets of a Markdown page in order.

Python blocks of one page share a namespace. Shell blocks run under bash. In a `console` block, each
line starting with `$ ` is run and its output must match the lines below it, where `...` matches
anything. `<!-- not run: reason -->` above a block skips it, and `<!-- file: NAME -->` saves it
under that name instead.
"""

import doctest
import re
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from tests.helpers.waiting import TIMEOUT_S

SHELL_LANGUAGES = ("bash", "sh", "shell")
SKIP_MARKER = re.compile(r"<!--\s*not run:\s*(?P<reason>\S.*?)\s*-->")
FILE_MARKER = re.compile(r"<!--\s*file:\s*(?P<name>[\w.-]+)\s*-->")
FENCE = re.compile(r"^(?P<indent>\s*)```(?P<language>[a-zA-Z0-9_+-]*)\s*$")


@dataclass(frozen=True)
class Snippet:
    """A fenced code block.

    `line` is its first line of code, `not_run` the reason it is skipped, and `file` the name it is
    saved under, if any.
    """

    page: str
    line: int
    language: str
    code: str
    not_run: str = ""
    file: str = ""

    @property
    def location(self) -> str:
        return f"{self.page}:{self.line}"

    @property
    def runs(self) -> bool:
        return self.language in ("python", "console", *SHELL_LANGUAGES)


def snippets(page: str, text: str) -> list[Snippet]:
    """Return the fenced blocks of a page in order; raise ValueError for an unclosed fence."""
    blocks: list[Snippet] = []
    lines = text.splitlines()
    reason, file, number = "", "", 0
    while number < len(lines):
        line = lines[number]
        number += 1
        if skip_marker := SKIP_MARKER.search(line):
            reason = skip_marker["reason"]
        elif file_marker := FILE_MARKER.search(line):
            file = file_marker["name"]
        elif fence := FENCE.match(line):
            end = _closing_fence(lines, number, page)
            code = [inner.removeprefix(fence["indent"]) for inner in lines[number:end]]
            joined = "\n".join(code) + "\n"
            blocks.append(Snippet(page, number + 1, fence["language"], joined, reason, file))
            reason, file, number = "", "", end + 1
        elif line.strip():
            reason = file = ""
    return blocks


def _closing_fence(lines: list[str], start: int, page: str) -> int:
    for number in range(start, len(lines)):
        if lines[number].strip() == "```":
            return number
    raise ValueError(f"{page}:{start}: the fence is never closed")


class PageFailure(AssertionError):
    """A snippet failed or printed something other than what the page shows."""


def run(
    page: list[Snippet],
    *,
    directory: Path,
    environment: Mapping[str, str],
    replacements: Mapping[str, str],
) -> int:
    """Run a page's snippets and return how many ran; raise PageFailure for the first failure.

    Shell snippets run in `directory` with `environment`. Python snippets run in this process as
    `__main__`. `replacements` maps text in the page, such as addresses, to the values to use.
    """
    namespace: dict[str, object] = {"__name__": "__main__"}
    executed = 0
    for snippet in page:
        if snippet.file:
            save([snippet], directory)
            continue
        if not snippet.runs or snippet.not_run:
            continue
        code = snippet.code
        for placeholder, replacement in replacements.items():
            code = code.replace(placeholder, replacement)
        if snippet.language == "python":
            _run_python(snippet, code, namespace)
        elif snippet.language == "console":
            _run_console(snippet, code, directory, environment)
        else:
            _run_shell(snippet, code, directory, environment)
        executed += 1
    return executed


def save(page: list[Snippet], directory: Path) -> None:
    """Save the blocks that have a file name."""
    for snippet in page:
        if snippet.file:
            (directory / snippet.file).write_text(snippet.code, "utf-8")


def _run_python(snippet: Snippet, code: str, namespace: dict[str, object]) -> None:
    # Pad with blank lines so that tracebacks show the page's line numbers.
    padded_code = "\n" * (snippet.line - 1) + code
    try:
        exec(compile(padded_code, snippet.page, "exec", dont_inherit=True), namespace)
    except Exception as error:
        raise PageFailure(f"{snippet.location}: {type(error).__name__}: {error}") from error


def _run_console(
    snippet: Snippet, code: str, directory: Path, environment: Mapping[str, str]
) -> None:
    checker = doctest.OutputChecker()
    flags = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
    for session in re.split(r"^\$ ", code, flags=re.MULTILINE)[1:]:
        command, _, expected = session.partition("\n")
        printed = _run_shell(snippet, command, directory, environment)
        # Pages assume the default namespace, but get their own, which suggested commands name.
        printed = printed.replace(f" --namespace {environment.get('STATEHOUSE_NAMESPACE')} ", " ")
        if expected.strip() and not checker.check_output(expected.strip(), printed.strip(), flags):
            raise PageFailure(
                f"{snippet.location}: {command}\nprints:\n{printed}\nnot:\n{expected}"
            )


def _run_shell(snippet: Snippet, code: str, directory: Path, environment: Mapping[str, str]) -> str:
    result = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", code],
        cwd=directory,
        env=dict(environment),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    if result.returncode != 0:
        raise PageFailure(
            f"{snippet.location}: exit code {result.returncode}\n{code}\n{result.stdout}"
        )
    return result.stdout
