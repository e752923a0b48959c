"""Names that langgraph-checkpoint 4.4 has, with fallbacks for 4.1 to 4.3."""

from typing import TYPE_CHECKING

from langgraph.checkpoint import base as checkpoint_base
from langgraph.store import base as store_base
from langgraph.store.base import InvalidNamespaceError, Op, PutOp

__all__ = ["TranscriptConflictError", "validate_op_namespace"]


def _validate_written_namespace(op: Op) -> None:
    """Check the labels of a write.

    The stores of older releases accept any label in a read. A bot may rely on that, for example
    by searching `("memories", "")` for a visitor who has no id.
    """
    if not isinstance(op, PutOp) or op.value is None:
        return
    for label in op.namespace:
        if not isinstance(label, str) or not label or "." in label or "\0" in label:
            raise InvalidNamespaceError(
                f"Invalid namespace label {label!r} in {op.namespace}. A label must be a"
                " non-empty string without periods or NUL bytes."
            )


if TYPE_CHECKING:
    from langgraph.checkpoint.base import TranscriptConflictError
else:
    TranscriptConflictError = getattr(checkpoint_base, "TranscriptConflictError", ValueError)

validate_op_namespace = getattr(store_base, "validate_op_namespace", _validate_written_namespace)
