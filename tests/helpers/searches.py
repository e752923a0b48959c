"""Makes a test's searches use the client's index."""

from statehouse._client.calls.search import search


def search_with_an_index(monkeypatch):
    """Search as if the node had declined to rank, as it does if a value is too large for it."""

    async def declined(*_):
        return None

    monkeypatch.setattr(search, "_try_in_node", declined)
