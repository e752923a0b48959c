"""The decoder for LangGraph threads."""
