"""The checkpointer. `saver` has LangGraph's methods, `writer` commits, and `reader` loads."""
