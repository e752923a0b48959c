"""The checkpointer. `saver` has LangGraph's methods, and each folder one of its jobs."""
