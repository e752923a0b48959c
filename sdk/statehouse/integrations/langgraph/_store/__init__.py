"""The store of long-term memories. `store` has LangGraph's methods, and uses the other modules."""
