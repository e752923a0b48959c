"""The agent's tools: examine one directory, calculate, and write a report.

A tool takes and returns JSON, and reports failure as {"error": ...}. Tools are idempotent, because
the agent repeats a call if it crashed before storing the result. They never read outside the
directory.
"""

from __future__ import annotations

import ast
import operator
import os
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

FILE_BYTES_MAX = 1024 * 1024
EXPRESSION_LENGTH_MAX = 1000
POWER_MAX = 64
RESULT_MAX = 10**300
# Directories of generated or third-party files.
SKIPPED = {"__pycache__", "build", "dist", "node_modules", "venv"}

Number = int | float


class ToolError(Exception):
    """A tool failed. The agent receives the message as the result and continues."""


class Toolbox:
    """The tools, bound to an input directory and a directory for reports."""

    def __init__(self, directory: Path, reports: Path) -> None:
        self._directory = directory.resolve()
        self._reports = reports
        self._tools: dict[str, Callable[..., dict[str, Any]]] = {
            "list_files": self.list_files,
            "count": self.count,
            "read_file": self.read_file,
            "calculate": self.calculate,
            "write_report": self.write_report,
        }

    @property
    def names(self) -> list[str]:
        return list(self._tools)

    def run(self, tool: str, arguments: dict[str, Any]) -> dict[str, Any]:
        """Return the tool's result, or {"error": ...}."""
        if tool not in self._tools:
            return {"error": f"unknown tool {tool!r}; available tools: {', '.join(self._tools)}"}
        try:
            return self._tools[tool](**arguments)
        except (ToolError, TypeError, OSError) as error:
            return {"error": f"{tool}: {error}"}

    def list_files(self, suffix: str) -> dict[str, Any]:
        """Count the files with this suffix in each top-level directory; "." is the root."""
        directories = Counter(
            path.parts[0] if path.parts[1:] else "." for path in self._walk(suffix)
        )
        return {"directories": dict(sorted(directories.items())), "files": directories.total()}

    def count(self, directories: list[str], suffix: str, what: str) -> dict[str, Any]:
        """Count lines, words or occurrences of a text in the given top-level directories.

        The result's `top` has the file with the highest count.
        """
        counts: Counter[str] = Counter()
        for path in self._walk(suffix):
            if (path.parts[0] if path.parts[1:] else ".") in directories:
                counts[path.as_posix()] = _count(self._text(path), what)
        return {"files": len(counts), "count": counts.total(), "top": dict(counts.most_common(1))}

    def read_file(self, path: str, lines: int = 20) -> dict[str, Any]:
        """Return the first lines of a file."""
        resolved = (self._directory / path).resolve()
        if not resolved.is_relative_to(self._directory):
            raise ToolError(f"{path} is not inside {self._directory}")
        text = self._text(resolved.relative_to(self._directory)).splitlines()
        return {"path": path, "lines": text[:lines], "more": len(text) > lines}

    def calculate(self, expression: str) -> dict[str, Any]:
        """Evaluate an arithmetic expression that contains only numbers and operators."""
        return {"expression": expression, "value": evaluate(expression)}

    def write_report(self, name: str, text: str) -> dict[str, Any]:
        """Write a report atomically."""
        if Path(name).name != name:
            raise ToolError(f"a report name must be a plain file name, not {name!r}")
        self._reports.mkdir(parents=True, exist_ok=True)
        target = self._reports / name
        scratch = target.with_suffix(".part")
        scratch.write_text(text)
        scratch.replace(target)
        return {"path": str(target), "bytes": len(text.encode())}

    def _walk(self, suffix: str) -> Iterator[Path]:
        for parent, directories, files in os.walk(self._directory):
            directories[:] = sorted(f for f in directories if f not in SKIPPED and not _hidden(f))
            for name in sorted(files):
                path = Path(parent) / name
                # A symlink may point outside the directory.
                if name.endswith(suffix) and not _hidden(name) and not path.is_symlink():
                    yield path.relative_to(self._directory)

    def _text(self, path: Path) -> str:
        with (self._directory / path).open("rb") as file:
            return file.read(FILE_BYTES_MAX).decode(errors="replace")


def _count(text: str, what: str) -> int:
    match what:
        case "lines":
            return len(text.splitlines())
        case "words":
            return len(text.split())
    return text.count(what)


def _hidden(name: str) -> bool:
    return name.startswith(".") or name.endswith(".egg-info")


_BINARY: dict[type[ast.operator], Callable[[Any, Any], Number]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv,
    ast.Mod: operator.mod,
    ast.Pow: operator.pow,
}


def evaluate(expression: str) -> Number:
    """Evaluate an expression by walking its syntax tree, without executing it."""
    if len(expression) > EXPRESSION_LENGTH_MAX:
        raise ToolError(f"an expression has at most {EXPRESSION_LENGTH_MAX} characters")
    try:
        return _value(ast.parse(expression, mode="eval").body)
    except (SyntaxError, ValueError, ArithmeticError, RecursionError) as error:
        raise ToolError(f"cannot calculate {expression!r}: {error}") from None


def _value(node: ast.expr) -> Number:
    match node:
        case ast.Constant(value=int() | float() as number) if not isinstance(number, bool):
            return number
        case ast.UnaryOp(op=ast.USub(), operand=operand):
            return -_value(operand)
        case ast.BinOp(left=left, op=op, right=right) if type(op) in _BINARY:
            first, second = _value(left), _value(right)
            if isinstance(op, ast.Pow) and (abs(second) > POWER_MAX or abs(first) > 10**9):
                raise ToolError(f"the exponent is limited to {POWER_MAX}, and the base to 10**9")
            result = _BINARY[type(op)](first, second)
            if isinstance(result, complex) or not abs(result) < RESULT_MAX:
                raise ToolError("the result is too large or not a real number")
            return result
    raise ToolError(f"{ast.unparse(node)!r} is not an arithmetic expression")
