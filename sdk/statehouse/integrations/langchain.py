"""Keeps answers of models, and documents, for LangChain.

Prompts are content, and so are the keys of a store: `CacheBackedEmbeddings` makes them by hashing
the text. Both are named by a keyed hash (see `key_names`). The store keeps the secret, two bytes
of length, the key in UTF-8, and then the value. Keys that earlier releases wrote are still read.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from hashlib import sha256
from inspect import unwrap
from typing import TYPE_CHECKING, Any, Final

from langchain_core.caches import BaseCache
from langchain_core.load import dumps, loads
from langchain_core.messages import AIMessage, AIMessageChunk, ChatMessage, ChatMessageChunk
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, Generation, GenerationChunk
from langchain_core.stores import BaseStore

from statehouse import InvalidRequestError, Preview, TooLargeError
from statehouse.integrations.batching import OPERATIONS_MAX, batches
from statehouse.integrations.clients import Clients, Connected
from statehouse.integrations.deletion import delete_agent, erase_values
from statehouse.integrations.key_names import (
    ENTRIES,
    RESERVED,
    SECRET,
    SECRET_BYTES,
    HashedKeys,
    key_of,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator, Sequence

    from statehouse.integrations.clients import Plan

_ACTOR: Final = "langchain"
_KEY_BYTES_MAX: Final = 1024
_LENGTH_BYTES: Final = 2
_HEADER_BYTES: Final = SECRET_BYTES + _LENGTH_BYTES
_KEYS_AT_ONCE: Final = OPERATIONS_MAX // 2
"""Each key of a store may also have the name that an earlier release gave it."""
# Stored text names the classes that it becomes; these run nothing when they are made.
_ANSWERS: Final = (
    Generation,
    GenerationChunk,
    ChatGeneration,
    ChatGenerationChunk,
    AIMessage,
    AIMessageChunk,
    ChatMessage,
    ChatMessageChunk,
)

# LangChain's own caches read with it, too; unwrapped it does not warn users that it is beta.
_loads: Final = unwrap(loads)


class StatehouseCache(Connected, BaseCache):
    """A cache for `set_llm_cache`, which all processes share; for threads and event loops alike.

    An answer above 1 MiB is not kept. ``with``, ``async with``, `close` or `aclose` closes its
    connections.

    Args:
        url: As `Statehouse` takes it.
        agent_id: The agent that holds the cache.
        ttl_s: Seconds until an answer expires; None means never. Expiry does not erase it.
        erase_on_delete: Whether `clear` also erases all answers from history.
        **options: As `Statehouse` takes them.
    """

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        *,
        agent_id: str = "langchain/cache",
        ttl_s: float | None = None,
        erase_on_delete: bool = False,
        **options: Any,
    ) -> None:
        self._clients = Clients(url, **options)
        self._agent_id = agent_id
        self._keys = HashedKeys(agent_id)
        self._ttl_s = ttl_s
        self._erase_on_delete = erase_on_delete

    def _lookup(self, client: Any, prompt: str, llm_string: str) -> Plan[list[Any] | None]:
        name = _answer_name(prompt, llm_string)
        (new,), (old,) = yield from self._keys.read(client, [name], [name])
        # Once an answer was stored under its new key, the old one is outdated for good.
        row = new if new.commit_ts else old
        # Some answers hold objects that LangChain stores, but does not read: ask the model again.
        with suppress(ImportError, NotImplementedError, ValueError):
            if row.exists:
                return [_loads(text, allowed_objects=_ANSWERS) for text in row.value]
        return None

    def _update(
        self, client: Any, prompt: str, llm_string: str, answers: Sequence[Any]
    ) -> Plan[None]:
        name, texts = _answer_name(prompt, llm_string), [dumps(answer) for answer in answers]

        def write(tx: Any, secret: bytes) -> None:
            tx.write(self._agent_id, key_of(secret, name), texts, ttl=self._ttl_s)

        with suppress(TooLargeError):
            yield from self._keys.write(client, write, actor=_ACTOR)

    def _clear(self, client: Any) -> Plan[None]:
        metadata = {"actor": _ACTOR, "reason": "cache cleared"}
        yield from delete_agent(client, self._agent_id, erase=self._erase_on_delete, **metadata)

    def lookup(self, prompt: str, llm_string: str) -> list[Any] | None:
        return self._clients.run(self._lookup, prompt, llm_string)

    async def alookup(self, prompt: str, llm_string: str) -> list[Any] | None:
        return await self._clients.arun(self._lookup, prompt, llm_string)

    def update(self, prompt: str, llm_string: str, return_val: Sequence[Any]) -> None:
        self._clients.run(self._update, prompt, llm_string, return_val)

    async def aupdate(self, prompt: str, llm_string: str, return_val: Sequence[Any]) -> None:
        await self._clients.arun(self._update, prompt, llm_string, return_val)

    def clear(self, **kwargs: Any) -> None:
        self._clients.run(self._clear)

    async def aclear(self, **kwargs: Any) -> None:
        await self._clients.arun(self._clear)


class StatehouseByteStore(Connected, BaseStore[str, bytes]):
    """A `ByteStore`, for embeddings and documents; for threads and event loops alike.

    A key has at most 1,024 bytes, and with its value just under 1 MiB (TooLargeError). Many pairs
    are several commits, and a failed `mset` or `mdelete` may be repeated. ``with``, ``async with``,
    `close` or `aclose` closes its connections.

    Args:
        url: As `Statehouse` takes it.
        agent_id: The agent that holds the store.
        erase_on_delete: Whether `mdelete` also erases the values from history, in one commit for
            each key.
        **options: As `Statehouse` takes them.
    """

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        *,
        agent_id: str = "langchain/store",
        erase_on_delete: bool = False,
        **options: Any,
    ) -> None:
        self._clients = Clients(url, **options)
        self._agent_id = agent_id
        self._keys = HashedKeys(agent_id)
        self._erase_on_delete = erase_on_delete

    def _mget(self, client: Any, keys: Sequence[str]) -> Plan[list[bytes | None]]:
        values: list[bytes | None] = []
        for start in range(0, len(keys), _KEYS_AT_ONCE):
            batch = keys[start : start + _KEYS_AT_ONCE]
            rows, old_rows = yield from self._keys.read(client, batch, _old_keys(batch))
            old_values = {row.key: row.value for row in old_rows}
            values += [
                _unpack(row.value)[1] if row.exists else old_values.get(key)
                for key, row in zip(batch, rows, strict=True)
            ]
        return values

    def _mset(self, client: Any, pairs: Sequence[tuple[str, bytes]]) -> Plan[None]:
        def write(tx: Any, secret: bytes, batch: list[Any], replaced: list[str]) -> None:
            for key, value in batch:
                tx.write(self._agent_id, key_of(secret, key), _pack(secret, key, bytes(value)))
            for key in replaced:
                tx.delete(self._agent_id, key)

        for batch in batches(pairs, lambda pair: len(pair[0]) + len(pair[1]), operations=2):
            old_keys = _old_keys([key for key, _ in batch])
            old_rows = yield client.get_many(self._agent_id, old_keys, preview_bytes=0)
            replaced = [key for key, row in old_rows.items() if row.exists]
            write_batch = partial(write, batch=batch, replaced=replaced)
            yield from self._keys.write(client, write_batch, actor=_ACTOR)

    def _mdelete(self, client: Any, keys: Sequence[str]) -> Plan[None]:
        for start in range(0, len(keys), _KEYS_AT_ONCE):
            batch = keys[start : start + _KEYS_AT_ONCE]
            rows, old_rows = yield from self._keys.read(client, batch, _old_keys(batch))
            if self._erase_on_delete:
                written = [row.key for row in (*old_rows, *rows) if row.commit_ts]
                yield from erase_values(client, self._agent_id, keys=written, actor=_ACTOR)
            elif live := [row.key for row in (*old_rows, *rows) if row.exists]:
                tx = client.begin_transaction(actor=_ACTOR)
                for key in live:
                    tx.delete(self._agent_id, key)
                yield tx.commit()

    def _list_keys(self, client: Any, prefix: str) -> Plan[list[str]]:
        stored = yield client.get_state(self._agent_id, SECRET)
        at, preview_bytes = stored.served_at, _HEADER_BYTES + _KEY_BYTES_MAX
        secret = yield from self._keys.secret(client, stored, at=at)
        rows = yield client.scan_prefix(self._agent_id, ENTRIES, at=at, preview_bytes=preview_bytes)
        keys = set(_old_keys((yield client.list_keys(self._agent_id, prefix=prefix, at=at))))
        for row in rows:
            key, _ = _unpack(row.value.start if isinstance(row.value, Preview) else row.value)
            # `mget` does not find what was written under another secret.
            if key.startswith(prefix) and key_of(secret, key) == row.key:
                keys.add(key)
        return sorted(keys)

    def mget(self, keys: Sequence[str]) -> list[bytes | None]:
        return self._clients.run(self._mget, keys)

    async def amget(self, keys: Sequence[str]) -> list[bytes | None]:
        return await self._clients.arun(self._mget, keys)

    def mset(self, key_value_pairs: Sequence[tuple[str, bytes]]) -> None:
        self._clients.run(self._mset, key_value_pairs)

    async def amset(self, key_value_pairs: Sequence[tuple[str, bytes]]) -> None:
        await self._clients.arun(self._mset, key_value_pairs)

    def mdelete(self, keys: Sequence[str]) -> None:
        self._clients.run(self._mdelete, keys)

    async def amdelete(self, keys: Sequence[str]) -> None:
        await self._clients.arun(self._mdelete, keys)

    def yield_keys(self, *, prefix: str | None = None) -> Iterator[str]:
        yield from self._clients.run(self._list_keys, prefix or "")

    async def ayield_keys(self, *, prefix: str | None = None) -> AsyncIterator[str]:
        for key in await self._clients.arun(self._list_keys, prefix or ""):
            yield key


def _answer_name(prompt: str, llm_string: str) -> str:
    """Identifies a question; earlier releases used it as the key."""
    model = sha256(llm_string.encode()).hexdigest()
    return f"{model[:16]}/{sha256(f'{model}{prompt}'.encode()).hexdigest()}"


def _old_keys(keys: Sequence[str]) -> list[str]:
    """Those keys of a store that an earlier release may have stored under their own names."""
    return [key for key in keys if not key.startswith(RESERVED)]


def _pack(secret: bytes, key: str, value: bytes) -> bytes:
    name = key.encode()
    if len(name) > _KEY_BYTES_MAX:
        raise InvalidRequestError(f"a key has {len(name)} bytes; the limit is {_KEY_BYTES_MAX}")
    return secret + len(name).to_bytes(_LENGTH_BYTES) + name + value


def _unpack(stored: Any) -> tuple[str, bytes]:
    end = _HEADER_BYTES + int.from_bytes(stored[SECRET_BYTES:_HEADER_BYTES])
    return stored[_HEADER_BYTES:end].decode(), stored[end:]
