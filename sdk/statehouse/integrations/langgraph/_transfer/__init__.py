"""Imports from LangGraph's SQL tables, exports to them, and gives imported threads their users."""
