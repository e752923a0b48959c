"""Makes each call of a LangMem store manager a run, whose writes are traced and fenced.

Unlike other runnables, a manager tells neither callbacks nor the context that it is running, and
it uses the store from several threads or tasks. So its two public methods are wrapped. LangMem does
not export the class, so it is looked up in the module of its public factory.
"""

import logging
import sys
import threading
from functools import wraps
from typing import Any

from statehouse.integrations.langgraph._runtime.runs import unreported_run

_lock = threading.Lock()
_seen_modules: set[str] = set()


def follow_calls() -> None:
    """Wrap `invoke` and `ainvoke` once, if the application has imported LangMem."""
    factory = getattr(sys.modules.get("langmem"), "create_memory_store_manager", None)
    if factory is None:
        return
    with _lock:
        if factory.__module__ in _seen_modules:
            return
        _seen_modules.add(factory.__module__)
        manager = getattr(sys.modules.get(factory.__module__), "MemoryStoreManager", None)
        if manager is not None:
            _wrap(manager)
            return
    # An error would stop every customer's memories, and LangMem hides the errors of its puts.
    logging.getLogger("statehouse").warning(
        "Statehouse cannot find the store manager of this version of LangMem. Outside a graph, its"
        " jobs are not traced, and can store a forgotten customer's memories again. Call the"
        " manager in a RunnableLambda that is given the thread's config, or upgrade Statehouse"
    )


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
