"""LangGraph persistence: a checkpointer for threads, and a store that threads share."""

from typing import TYPE_CHECKING

from statehouse.errors import LostValueError
from statehouse.integrations._base.exports import lazy_exports

if TYPE_CHECKING:
    from statehouse.integrations.langgraph._decoder.requests import ModelRequest, read_requests
    from statehouse.integrations.langgraph._repair.correction import (
        ThreadCorrection,
        acorrect_threads,
        correct_threads,
    )
    from statehouse.integrations.langgraph._repair.judge import ModelJudge
    from statehouse.integrations.langgraph._rerun.results import StepRerun, StepReruns
    from statehouse.integrations.langgraph._rerun.steps import arerun_steps, rerun_steps
    from statehouse.integrations.langgraph._saver.saver import StatehouseSaver
    from statehouse.integrations.langgraph._store.store import StatehouseStore
else:
    __getattr__ = lazy_exports(
        __name__,
        "langgraph",
        ModelJudge="_repair.judge",
        ModelRequest="_decoder.requests",
        StatehouseSaver="_saver.saver",
        StatehouseStore="_store.store",
        StepRerun="_rerun.results",
        StepReruns="_rerun.results",
        ThreadCorrection="_repair.correction",
        acorrect_threads="_repair.correction",
        arerun_steps="_rerun.steps",
        correct_threads="_repair.correction",
        read_requests="_decoder.requests",
        rerun_steps="_rerun.steps",
    )

__all__ = [
    "LostValueError",
    "ModelJudge",
    "ModelRequest",
    "StatehouseSaver",
    "StatehouseStore",
    "StepRerun",
    "StepReruns",
    "ThreadCorrection",
    "acorrect_threads",
    "arerun_steps",
    "correct_threads",
    "read_requests",
    "rerun_steps",
]
