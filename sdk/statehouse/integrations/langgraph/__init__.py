"""LangGraph persistence: a checkpointer for threads, and a store that threads share."""

from typing import TYPE_CHECKING

from statehouse.errors import LostValueError
from statehouse.integrations._base.exports import lazy_exports

if TYPE_CHECKING:
    from statehouse.integrations.langgraph.correction import (
        ThreadCorrection,
        acorrect_threads,
        correct_threads,
    )
    from statehouse.integrations.langgraph.judge import ModelJudge
    from statehouse.integrations.langgraph.saver import StatehouseSaver
    from statehouse.integrations.langgraph.store import StatehouseStore
else:
    __getattr__ = lazy_exports(
        __name__,
        "langgraph",
        ModelJudge="judge",
        StatehouseSaver="saver",
        StatehouseStore="store",
        ThreadCorrection="correction",
        acorrect_threads="correction",
        correct_threads="correction",
    )

__all__ = [
    "LostValueError",
    "ModelJudge",
    "StatehouseSaver",
    "StatehouseStore",
    "ThreadCorrection",
    "acorrect_threads",
    "correct_threads",
]
