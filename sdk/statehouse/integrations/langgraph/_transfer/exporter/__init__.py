"""Copies threads and store items to the tables of LangGraph's SQLite and PostgreSQL packages."""
