"""Writes a customer's copy, and reports what it leaves out."""

import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from dataclasses import replace
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import IO

from statehouse import AsyncStatehouse
from statehouse._toolkit.both_clients import for_both_clients
from statehouse._toolkit.cluster import require_one_cluster
from statehouse._toolkit.private_files import replacing
from statehouse._toolkit.views import run_blocking
from statehouse.forgetting._access import selection
from statehouse.forgetting._access.records import Copy
from statehouse.forgetting._access.request import UNDECODED, AccessRequest, about_a_copy
from statehouse.forgetting._customer.report import ProgressCallback, Report
from statehouse.forgetting._results import ExportReport, public_items


@for_both_clients
async def export(
    client: AsyncStatehouse,
    request: AccessRequest,
    path: Path,
    now: datetime,
    progress: ProgressCallback,
) -> ExportReport:
    """Replace a file with a customer's copy. After an error, the file is unchanged."""
    client = client.with_options(stale=False)
    await require_one_cluster(client)
    with about_a_copy():
        plan = await selection.select(client, request.selection, now, progress)
    included = plan.having("selected")
    async with _replacing(client, path) as file:
        copy = Copy(client, file, at=plan.examined_at, omitted=request.selection.keep)
        for number, item in enumerate(included, start=1):
            progress(f"Writing {number:,} of {len(included):,}")
            await copy.add(item)

    gaps: dict[str, tuple[str, ...]] = {gap.kind: gap.names for gap in plan.gaps}
    problems = _problems(plan)
    if copy.undecoded:
        gaps[UNDECODED] = tuple(sorted(copy.undecoded))
    if len(copy.undecoded) > request.undecoded_max:
        problems.append(f"{len(copy.undecoded):,} item(s) have values that could not be decoded")
    return ExportReport(
        problems=tuple(problems),
        included=public_items(included),
        proposed=public_items(plan.having("proposed")),
        shared=public_items(plan.having("shared")),
        omitted=public_items(plan.having("kept")),
        gaps=gaps,
        written_by_others=plan.written_by_others,
        unlinked=plan.unlinked,
        trimmed=plan.trimmed_summary,
        threads_left=plan.threads_left,
    )


@asynccontextmanager
async def _replacing(client: AsyncStatehouse, path: Path) -> AsyncIterator[IO[str]]:
    """Like `replacing`, without blocking an event loop."""
    stack, opened = ExitStack(), list[IO[str]]()
    try:
        await run_blocking(client, lambda: opened.append(stack.enter_context(replacing(path))))
        yield opened[0]
    except BaseException:
        await run_blocking(client, partial(stack.__exit__, *sys.exc_info()))
        raise
    await run_blocking(client, stack.close)


def _problems(plan: Report) -> list[str]:
    problems = replace(plan, may_be_mistyped=False).expected_problems
    if plan.may_be_mistyped:
        problems.insert(0, f"no thread matches {plan.request.filter}; check the filter")
    return problems
