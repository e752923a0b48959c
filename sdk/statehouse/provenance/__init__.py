"""Follows a wrong text to its origin, to every copy and to every customer, and repairs the copies.

Each function takes a client first. With a `Statehouse` it returns its result; with an
`AsyncStatehouse`, await it. Nothing here imports a framework or calls a model.
"""

from statehouse.provenance.model import (
    SCOPE,
    AffectedThread,
    Answer,
    Copy,
    Customer,
    Gap,
    MemoryVersion,
    TextOrigin,
    Trace,
)
from statehouse.provenance.readers import Reader, describe_readers
from statehouse.provenance.remaining import Remaining, RemainingThread, find_remaining
from statehouse.provenance.repair import (
    Change,
    RepairPlan,
    RepairResult,
    apply_repair,
    plan_repair,
    revert_repair,
)
from statehouse.provenance.tracing import trace

__all__ = [
    "SCOPE",
    "AffectedThread",
    "Answer",
    "Change",
    "Copy",
    "Customer",
    "Gap",
    "MemoryVersion",
    "Reader",
    "Remaining",
    "RemainingThread",
    "RepairPlan",
    "RepairResult",
    "TextOrigin",
    "Trace",
    "apply_repair",
    "describe_readers",
    "find_remaining",
    "plan_repair",
    "revert_repair",
    "trace",
]
