"""Makes each call of a LangMem store manager a run, so that its writes record its reads.

Unlike other runnables, a manager tells neither callbacks nor the context that it is running, and
it uses the store from several threads or tasks. So its two public methods are wrapped. If LangMem
moves them, its reads count as unrecorded, and the store warns.
"""

import sys
import threading
from functools import wraps
from typing import Any

from statehouse.integrations.langgraph.runs import unreported_run

_lock = threading.Lock()
_wrapped: set[type] = set()


def follow_calls() -> None:
    """Wrap `invoke` and `ainvoke` once, if the application has imported LangMem."""
    manager = getattr(sys.modules.get("langmem.knowledge.extraction"), "MemoryStoreManager", None)
    with _lock:
        if manager is not None and manager not in _wrapped:
            _wrapped.add(manager)
            _wrap(manager)


def _wrap(manager: Any) -> None:
    original, async_original = manager.invoke, manager.ainvoke

    @wraps(original)
    def invoke(self: Any, input: Any, config: Any = None, **options: Any) -> Any:
        with unreported_run(config):
            return original(self, input, config, **options)

    @wraps(async_original)
    async def ainvoke(self: Any, input: Any, config: Any = None, **options: Any) -> Any:
        with unreported_run(config):
            return await async_original(self, input, config, **options)

    manager.invoke, manager.ainvoke = invoke, ainvoke
