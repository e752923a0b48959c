"""Follows a wrong text to its origin, to every copy and to every customer, and repairs the copies.

Each function takes a client first. With a `Statehouse` it returns its result; with an
`AsyncStatehouse`, await it. Nothing here imports a framework, or calls any model but a judge that
you pass.
"""

from statehouse.conversations.customers import CustomerId
from statehouse.memories.committing import RepairResult
from statehouse.provenance._repair.remaining import Remaining, RemainingThread, find_remaining
from statehouse.provenance._repair.repair import (
    Change,
    DistinctChange,
    RepairPlan,
    apply_repair,
    plan_repair,
    revert_repair,
)
from statehouse.provenance._repair.rewriting import SentenceChange, TextChange
from statehouse.provenance._verdicts.judging import Judge, JudgedText
from statehouse.provenance._verdicts.store import clear_verdicts
from statehouse.provenance.model import (
    SCOPE,
    AffectedThread,
    Answer,
    Appearance,
    Copy,
    Counts,
    Customer,
    Gap,
    LikelySource,
    MemoryVersion,
    Place,
    Question,
    QuestionSentence,
    Sentence,
    TextOrigin,
    Trace,
)
from statehouse.provenance.readers import Reader, describe_readers
from statehouse.provenance.tracing import continue_trace, store_verdicts, trace, with_all_customers

__all__ = [
    "SCOPE",
    "AffectedThread",
    "Answer",
    "Appearance",
    "Change",
    "Copy",
    "Counts",
    "Customer",
    "CustomerId",
    "DistinctChange",
    "Gap",
    "Judge",
    "JudgedText",
    "LikelySource",
    "MemoryVersion",
    "Place",
    "Question",
    "QuestionSentence",
    "Reader",
    "Remaining",
    "RemainingThread",
    "RepairPlan",
    "RepairResult",
    "Sentence",
    "SentenceChange",
    "TextChange",
    "TextOrigin",
    "Trace",
    "apply_repair",
    "clear_verdicts",
    "continue_trace",
    "describe_readers",
    "find_remaining",
    "plan_repair",
    "revert_repair",
    "store_verdicts",
    "trace",
    "with_all_customers",
]
