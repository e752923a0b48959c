"""What is stored: the keys and records of threads and memories, and LangGraph's SQL tables."""
