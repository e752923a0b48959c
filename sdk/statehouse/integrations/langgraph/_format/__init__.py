"""What is stored: the keys and records of threads, and LangGraph's SQL tables."""
