"""The parts of a transaction that a tool's own transactions build on, and their outcomes."""

from statehouse._client.aio.client import AsyncStatehouse
from statehouse._client.aio.transaction import AsyncTransaction
from statehouse._client.calls.search_filter import where_function as where_function
from statehouse._client.calls.transactions import sending
from statehouse._client.calls.transactions.outside_reads import Agent as Agent
from statehouse._client.calls.transactions.outside_reads import Block as Block
from statehouse._client.calls.transactions.outside_reads import OutsideReads as OutsideReads
from statehouse._client.calls.transactions.outside_reads import Seen as Seen
from statehouse._client.calls.transactions.outside_reads import Span as Span
from statehouse._client.calls.transactions.outside_reads import names_in as names_in
from statehouse._client.calls.transactions.own_writes import OwnWrite as OwnWrite
from statehouse._client.calls.transactions.own_writes import SearchOverlay as SearchOverlay
from statehouse._client.calls.transactions.own_writes import incremented as incremented
from statehouse._client.calls.transactions.own_writes import record_of as record_of
from statehouse._client.session.drivers import AsyncCleanup
from statehouse._client.wire.commits import key_address as key_address
from statehouse._toolkit.views import scope_of, session_of
from statehouse._values.codec import Encoded


def write_encoded(tx: AsyncTransaction, agent_id: str, key: str, value: Encoded) -> None:
    """Like `tx.write`, for a value that the caller has encoded in order to keep it."""
    tx._put_encoded(agent_id, key, value)  # `Encoded` is not public


async def learn_outcome(client: AsyncStatehouse, tx: AsyncTransaction) -> int:
    """Return the commit_ts after an interrupted `commit`, or 0 unless it is known to have one."""
    return await session_of(client).run(sending.learn_outcome, tx)


async def detach(client: AsyncStatehouse, work: AsyncCleanup) -> None:
    """Run an interrupted call's clean-up in the background, and wait for it for about a second.

    `close` waits for it too, and so does the release of the client's claims.
    """
    await session_of(client).detach(work, scope_of(client).claims)
