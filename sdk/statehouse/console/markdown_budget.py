"""Makes a Markdown parser count its work against the current `budget`."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Final

from markdown_it import MarkdownIt, helpers
from markdown_it.rules_block import StateBlock
from markdown_it.rules_inline import StateInline

from statehouse.console import budget

CHARACTERS_PER_STEP: Final = 16
"""How many characters the parser scans in the time of one step."""

_COUNTED_TOKENS: Final = "counted_tokens"
_INTERRUPTIBLE_BLOCKS: Final = ["paragraph", "blockquote", "list"]


def count_steps(parser: MarkdownIt) -> None:
    """Add a call of `budget.spend` to each loop of a parser."""
    # The parser tries its rules in order, so a first rule that never matches sees every attempt.
    parser.block.ruler.before("table", "budget", _count_block, {"alt": _INTERRUPTIBLE_BLOCKS})
    parser.inline.ruler.before("text", "budget", _count_inline)
    # The parts of a link are found by looking ahead, which starts again at each `[`.
    skip_token = parser.inline.skipToken

    def counted_skip_token(state: StateInline) -> None:
        budget.spend(1)
        skip_token(state)

    parser.inline.skipToken = counted_skip_token  # type: ignore[method-assign]
    parser.helpers = SimpleNamespace(  # type: ignore[assignment]
        parseLinkLabel=helpers.parseLinkLabel,
        parseLinkDestination=_counted_scan(helpers.parseLinkDestination),
        parseLinkTitle=_counted_scan(helpers.parseLinkTitle),
    )


def _count_block(state: StateBlock, line: int, _end_line: int, _is_silent: bool) -> bool:
    """Count a line, and the tokens since the last one. A table calls this for each of its rows."""
    # At its limit of nesting the parser drops the rest of the text. A list adds two levels.
    if state.level + 2 >= state.md.options["maxNesting"]:
        raise budget.OverBudgetError
    new_tokens = len(state.tokens) - state.env.get(_COUNTED_TOKENS, 0)
    state.env[_COUNTED_TOKENS] = len(state.tokens)
    line_length = state.eMarks[line] - state.bMarks[line]
    budget.spend(1 + new_tokens + line_length / CHARACTERS_PER_STEP)
    return False


def _count_inline(_state: StateInline, _is_silent: bool) -> bool:
    budget.spend(1)
    return False


def _counted_scan(scan: Callable[..., Any]) -> Callable[..., Any]:
    def counted(text: str, start: int, end: int, *others: Any) -> Any:
        result = scan(text, start, end, *others)
        # A scan that fails does not say how far it went. One for a title usually ends at once.
        has_no_title = scan is helpers.parseLinkTitle and text[start : start + 1] not in "\"'("
        if not has_no_title:
            budget.spend(((result.pos if result.ok else end) - start) / CHARACTERS_PER_STEP)
        return result

    return counted
