"""Copies the tables of LangGraph's SQLite and PostgreSQL savers and stores."""
