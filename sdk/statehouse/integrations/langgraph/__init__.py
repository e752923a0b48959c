"""LangGraph persistence: a checkpointer for threads, and a store that threads share."""

from statehouse._shared.extras import requires_extra
from statehouse.errors import LostValueError

with requires_extra("langgraph"):
    from statehouse.integrations.langgraph.saver import StatehouseSaver
    from statehouse.integrations.langgraph.store import StatehouseStore

__all__ = ["LostValueError", "StatehouseSaver", "StatehouseStore"]
