"""Runs and prints a trace, for `impact --text` and `memory repair`."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import click

from statehouse import conversations, provenance
from statehouse._search.text import text_of
from statehouse._values.formatting import counted, format_ts, one_line
from statehouse.cli import output
from statehouse.cli.settings import Settings, key_address
from statehouse.conversations.wording import Wording
from statehouse.provenance import Copy, Customer, Gap, MemoryVersion, TextOrigin, Trace

_TEXT_CHARS_MAX: Final = 160
_NAMES_SHOWN_MAX: Final = 5
_ORIGINS: Final = {
    "message": "a message brought it in",
    "tool": "a tool's result brought it in",
    "model": "a model, or the application's code, first produced it",
    "write": "it was written outside any thread",
    "unknown": "it first appears here, but what came before is not known",
}
_EXPOSURES: Final = {
    "told": "told",
    "unknown": "unknown",
    "waiting": "waiting",
    "read": "only read",
}

text_option = click.option(
    "--text", "texts", multiple=True, help="The wrong text. Repeat it for other spellings."
)


@contextmanager
def progress() -> Iterator[Callable[[str, int, int], None]]:
    """Yield the `progress` argument of a trace, a repair or a check."""
    with output.live_line() as show:
        yield lambda stage, done, total: show(f"{stage}: {done:,}" + f" of {total:,}" * bool(total))


def run_trace(
    settings: Settings, agent: str, key: str | None, texts: Sequence[str], version: int | None
) -> Trace:
    """Trace from a thread, a memory's name, or an agent and its key."""
    is_thread = key is None and (
        "/" not in agent or bool(conversations.list_paths(settings.client, agent))
    )
    if is_thread and version:
        raise click.UsageError("--version is for a memory, not for a thread")
    start: dict[str, Any] = {"thread": agent} if is_thread else {"memory": key_address(agent, key)}
    with progress() as report:
        return provenance.trace(settings.client, texts, **start, version=version, progress=report)


def trace_lines(trace: Trace) -> Iterator[str]:
    """Yield the waiting drafts, the origins, the copies and the customers."""
    wording = Wording(trace.texts)
    if trace.totals["drafts"]:
        yield from draft_lines(trace)
        yield ""
    for origin in trace.origins:
        yield from origin_lines(origin, wording)
    totals = trace.totals
    yield f"\ncopies: {counted(len(trace.copies), 'version')}, {totals['memories']:,} current"
    yield from map(_copy_line, trace.copies)
    if trace.unlinked:
        yield "\nalso found by a search, although no recorded read leads there:"
        yield from map(_copy_line, trace.unlinked)
    yield f"\n{summary(trace)}"
    yield from map(_customer_line, trace.customers)


def draft_lines(trace: Trace) -> Iterator[str]:
    """Yield the calls with the text that wait for approval, if there are any."""
    count = trace.totals["drafts"]
    if not count:
        return
    wording = Wording(trace.texts)
    yield f"{counted(count, 'waiting draft')} can still be stopped; a repair changes no draft:"
    for thread in trace.threads:
        for draft in thread.drafts:
            parts = [f"thread={thread.agent_id}", draft.user or "(no user)", f"{draft.tool}:"]
            yield f"  {one_line('  '.join(parts))} {excerpt(draft.text, wording)}"


def summary(trace: Trace) -> str:
    """Return the totals of customers and threads."""
    totals = trace.totals
    exposures = []
    for exposure in _EXPOSURES:
        occurs = totals[f"threads_{exposure}"] or totals[f"customers_{exposure}"]
        if occurs or exposure in ("told", "read"):
            exposures.append(exposure)
    parts = []
    for kind in ("customers", "threads"):
        counts = [f"{totals[f'{kind}_{name}']:,} {_EXPOSURES[name]}" for name in exposures]
        parts.append(f"{kind}: {', '.join(counts)}")
    text = "; ".join(parts)
    if totals["threads_without_user"]:
        text += f" ({totals['threads_without_user']:,} without a user)"
    return text


def origin_lines(origin: TextOrigin, wording: Wording) -> Iterator[str]:
    """Yield where a text came from, and what else that turn read or wrote."""
    parts = [f"ts={origin.commit_ts}", format_ts(origin.committed_at)]
    parts += [f"thread={origin.thread}"] * bool(origin.thread)
    parts += [f"user={user}" for user in origin.users]
    parts += [f"actor={origin.actor}"] * bool(origin.actor)
    yield f"origin: {_ORIGINS[origin.kind]}"
    yield f"  {one_line('  '.join(parts))}"
    if origin.question and origin.kind != "message":
        yield f"  after user: {excerpt(origin.question)}"
    if origin.message:
        yield f"  {excerpt(str(origin.message), wording)}"
    if origin.kind in ("model", "unknown"):
        yield from (f"  read {version_line(version)}" for version in origin.reads)
    yield from (f"  also wrote {version_line(version)}" for version in origin.other_writes)


def gap_lines(gaps: Sequence[Gap]) -> Iterator[str]:
    """Yield why a result may be incomplete."""
    for gap in gaps:
        names = list(gap.names[:_NAMES_SHOWN_MAX])
        names += [f"and {len(gap.names) - len(names):,} more"] * (len(gap.names) > len(names))
        yield one_line(f"incomplete: {gap.message}" + f" ({', '.join(names)})" * bool(names))


def version_line(version: MemoryVersion, wording: Wording | None = None) -> str:
    """Return a memory's name, version and text."""
    text = "(deleted)" if version.value is None else excerpt(text_of(version.value), wording)
    return f"{one_line(version.name)} v{version.version}  {text}"


def excerpt(text: str, wording: Wording | None = None) -> str:
    """Shorten a text to one line, around the wording if it is there."""
    text = " ".join(text.split())
    spans = wording.spans(text) if wording and len(text) > _TEXT_CHARS_MAX else []
    start = max(spans[0][0] - _TEXT_CHARS_MAX // 2, 0) if spans else 0
    end = start + _TEXT_CHARS_MAX
    return one_line("..." * bool(start) + text[start:end] + "..." * (end < len(text)))


def _copy_line(copy: Copy) -> str:
    parts = [f"hop {copy.hops}"] * bool(copy.hops) + [f"{copy.name} v{copy.version}"]
    parts += ["current" if copy.is_current else "replaced"]
    parts += ["uncertain"] * bool(copy.hops and copy.is_uncertain)
    parts += [f"thread={copy.thread}"] * bool(copy.thread)
    return f"  {one_line('  '.join(parts))}"


def _customer_line(customer: Customer) -> str:
    threads = [row.agent_id for row in customer.threads if row.exposure == customer.exposure]
    parts = [f"{_EXPOSURES[customer.exposure]:<9}", customer.user or "(no user)"]
    parts += [", ".join(threads[:_NAMES_SHOWN_MAX])]
    others = len(customer.threads) - len(threads[:_NAMES_SHOWN_MAX])
    parts += [f"and {counted(others, 'other thread')}"] * bool(others)
    parts += ["(origin)"] * any(thread.is_origin for thread in customer.threads)
    return f"  {one_line('  '.join(parts))}"
