"""Keeps the state of LangGraph's agents: a checkpointer for threads, and a store across them."""

from statehouse.integrations.langgraph.records import LostValueError
from statehouse.integrations.langgraph.saver import StatehouseSaver
from statehouse.integrations.langgraph.store import StatehouseStore

__all__ = ["LostValueError", "StatehouseSaver", "StatehouseStore"]
