"""`statehouse-import`: copies framework data from SQLite or PostgreSQL into Statehouse."""
