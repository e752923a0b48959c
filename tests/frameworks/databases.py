"""Creates databases on the PostgreSQL server of the `postgres` fixture."""

from uuid import uuid4


def create_database(server_url):
    """Return the URL of a new database."""
    import psycopg

    name = f"test_{uuid4().hex}"
    with psycopg.connect(server_url, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    return server_url.replace("/postgres?", f"/{name}?")
