"""Calls written as inline code in the documentation match the real signatures.

Code blocks are executed by test_doc_examples.py, but inline code is not.
"""

import ast
import inspect
import re
from pathlib import Path

import statehouse
from statehouse import groups, models

ROOT = Path(__file__).resolve().parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
PUBLIC_APIS = (
    statehouse.Statehouse,
    statehouse.Transaction,
    statehouse.Subscription,
    statehouse,
    models,
)
GROUPS = {
    "activity": groups.ActivityLog,
    "cursors": groups.Cursors,
    "effects": groups.Effects,
    "integrity": groups.Integrity,
    "labels": groups.Labels,
    "leases": groups.Leases,
    "retention": groups.Retention,
    "tooling": groups.Tooling,
}
INLINE_CALL = re.compile(r"`((?:\w+\.)*\w+\([^`]*\))`")


def signatures(dotted_name):
    """Yield the parameters, without `self`, of each public callable with this dotted name."""
    *path, name = dotted_name.split(".")
    for owner in [GROUPS[path[-1]]] if path and path[-1] in GROUPS else PUBLIC_APIS:
        function = getattr(owner, name, None)
        if callable(function) and not name.startswith("_"):
            names = list(inspect.signature(function).parameters.values())
            yield names[1:] if inspect.isclass(owner) else names


def calls(text):
    """Yield the source, function name and AST of each call in a page's inline code."""
    prose = re.sub(r"^```.*?^```", "", text, flags=re.DOTALL | re.MULTILINE)
    for code in INLINE_CALL.findall(prose):
        try:
            expression = ast.parse(code.replace("...", "Ellipsis"), mode="eval").body
        except SyntaxError:
            continue
        if isinstance(expression, ast.Call):
            yield code, ast.unparse(expression.func), expression


def mismatch(call, parameters):
    """Return why the call does not match the parameters, or "" if it does."""
    by_name = {parameter.name: parameter for parameter in parameters}
    positional = [
        parameter.name
        for parameter in parameters
        if parameter.kind is parameter.POSITIONAL_OR_KEYWORD
    ]
    if len(call.args) > len(positional):
        return f"takes {len(positional)} arguments by position"
    for argument, name in zip(call.args, positional, strict=False):
        if isinstance(argument, ast.Name) and argument.id in by_name and argument.id != name:
            return f"{argument.id} is read as {name}"
    accepts_any_keyword = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)
    for position, keyword in enumerate(call.keywords, len(call.args)):
        declared_parameter = by_name.get(keyword.arg)
        if declared_parameter is None:
            if not accepts_any_keyword:
                return f"has no {keyword.arg}"
        elif (
            isinstance(keyword.value, ast.Constant)
            and keyword.value.value == declared_parameter.default
        ):
            # A keyword with its default value reads as a signature, so its position matters too.
            read_as = positional[position : position + 1] or [keyword.arg]
            if read_as != [keyword.arg]:
                return f"{keyword.arg} in this position is read as {read_as[0]}"
    return ""


def test_inline_calls_match_signatures():
    mismatches = []
    for page in PAGES:
        for code, name, call in calls(page.read_text("utf-8")):
            reasons = [mismatch(call, parameters) for parameters in signatures(name)]
            if reasons and all(reasons):
                mismatches.append(f"{page.relative_to(ROOT)}: `{code}`: {reasons[0]}")
    assert not mismatches, "\n".join(mismatches)


def test_mismatched_calls_are_detected():
    def list_keys(agent_id, namespace=None, *, prefix=""): ...

    declared = list(inspect.signature(list_keys).parameters.values())
    for text, expected in (
        ('list_keys(agent_id, prefix="")', "prefix in this position is read as namespace"),
        ("list_keys(agent_id, prefix)", "prefix is read as namespace"),
        ("list_keys(agent_id, key=5)", "has no key"),
        ("list_keys(agent_id, namespace)", ""),
        ('list_keys(agent_id, prefix="a")', ""),
    ):
        assert mismatch(ast.parse(text, mode="eval").body, declared) == expected
