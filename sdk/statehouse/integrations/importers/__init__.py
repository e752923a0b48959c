"""The commands that copy framework data between Statehouse and SQLite or PostgreSQL."""
