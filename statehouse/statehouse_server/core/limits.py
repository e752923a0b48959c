"""Defines all limits of the product, each with its unit.

docs/limits.md is generated from this file. Whoever exceeds a limit gets an error that names it.
"""

from __future__ import annotations

from typing import Final

NAME_BYTES_MAX: Final = 1024
"""UTF-8 bytes of a namespace, an agent id or a key."""

VALUE_BYTES_MAX: Final = 1024 * 1024
"""Bytes of one value: JSON text or raw bytes."""

TRANSACTION_OPERATIONS_MAX: Final = 1024
"""Operations in one transaction."""

TRANSACTION_PRECONDITIONS_MAX: Final = 4096
"""Preconditions in one transaction, its read set included."""

TRANSACTION_BYTES_MAX: Final = 3 * 1024 * 1024
"""Bytes of one encoded transaction."""

METADATA_BYTES_MAX: Final = 16 * 1024
"""UTF-8 bytes of one transaction's metadata, names and values together."""

METADATA_CAUSES_MAX: Final = 64
"""Entries of one transaction's caused_by."""

JSON_DEPTH_MAX: Final = 512
"""Levels of nesting of a JSON value."""

FORK_DEPTH_MAX: Final = 64
"""Forks of forks between an agent and the first it comes from."""

TRANSACTION_RANGES_MAX: Final = 64
"""Lists and scans that one transaction may have read."""

RANGE_EVENTS_MAX: Final = 1000
"""Events after these lists and scans that a commit looks through for changes."""

GROUP_RANGE_EVENTS_MAX: Final = 16 * 1000
"""The same, for all transactions that share a log entry."""

TTL_US_MIN: Final = 1_000_000
"""Microseconds until a value that expires may do so at the earliest."""

TTL_US_MAX: Final = 10 * 366 * 24 * 60 * 60 * 1_000_000
"""Microseconds until a value that expires does so at the latest: ten years."""

LEASE_TTL_US_MIN: Final = 1_000_000
"""Microseconds for which a lease lasts without renewal, at least."""

LEASE_TTL_US_MAX: Final = 24 * 60 * 60 * 1_000_000
"""Microseconds for which a lease lasts without renewal, at most."""

ERASURE_ROWS_MAX: Final = 512
"""Rows that one log entry looks at for an erasure under way."""

RETENTION_RULES_MAX: Final = 64
"""Rules of retention, of all namespaces together."""

TRIMMED_OPERATIONS_MAX: Final = 128
"""Operations of past events that one log entry looks at to trim what no rule keeps."""

EXPIRATIONS_MAX: Final = 512
"""Leases and expired values that one command of the leader ends."""

GET_MANY_KEYS_MAX: Final = 1024
"""Keys of one multi-key read."""

EXPLAIN_COMMITS_MAX: Final = 10_000
"""Commits that one explanation of a value may tell of."""

BLAME_BYTES_MAX: Final = 2 * 1024 * 1024
"""Bytes of what blame says about the fields of one key."""

MESSAGE_BYTES_MAX: Final = 4 * 1024 * 1024
"""Bytes of one gRPC message, either way."""

REQUEST_FIELDS_MAX: Final = 64 * 1024
"""Fields of one request, or of one call of an exchange, with those of the messages in them."""

CHUNK_BYTES_MAX: Final = 256 * 1024
"""Bytes after which a streamed answer starts its next message."""

CHUNK_ROWS_MAX: Final = 512
"""Rows after which a streamed answer starts its next message."""

READ_AHEAD_BYTES_MAX: Final = 2 * 1024 * 1024
"""Bytes of events and values that are read together, and at most six rows more of each."""

READ_AHEAD_EVENTS_MAX: Final = 8192
"""Events whose values are read together."""

QUEUE_TRANSACTIONS_MAX: Final = 8192
"""Transactions accepted by a leader and not yet answered."""

QUEUE_BYTES_MAX: Final = 32 * 1024 * 1024
"""Bytes of transactions accepted by a leader and not yet answered."""

UNSENT_BYTES_MAX: Final = 32 * 1024 * 1024
"""Bytes of responses that clients have not accepted yet; beyond it, reads wait, and the client
that leaves the most unread is disconnected."""

ARRIVING_BYTES_MAX: Final = 64 * 1024 * 1024
"""Bytes of requests that have arrived in part; beyond it, the client that sends the most is
disconnected."""

GROUP_TRANSACTIONS_MAX: Final = 1024
"""Transactions that share one log entry."""

GROUP_BYTES_MAX: Final = 4 * 1024 * 1024
"""Bytes of transactions after which a log entry takes no more."""

RECEIPT_WINDOW_US: Final = 60 * 60 * 1_000_000
"""Microseconds of committed_at for which a receipt is kept."""

OPEN_TRANSACTIONS_MAX: Final = 4096
"""Transactions of the v1 protocol staged on one node."""

CONNECTION_TRANSACTIONS_MAX: Final = 512
"""Transactions of the v1 protocol staged by one client connection."""

STAGED_BYTES_MAX: Final = 64 * 1024 * 1024
"""Bytes of all transactions of the v1 protocol staged on one node."""

CONNECTION_STAGED_BYTES_MAX: Final = 16 * 1024 * 1024
"""Bytes of the transactions of the v1 protocol staged by one client connection."""

STAGED_TIME_MS_MAX: Final = 15 * 60 * 1000
"""Milliseconds a transaction of the v1 protocol may stay open."""

CALL_TIME_MS_MAX: Final = 60 * 1000
"""Milliseconds a call may take, whatever its deadline; exchanges, replays and changes of members
may last."""

CALLS_MAX: Final = 16384
"""Calls under way on one node; beyond them the client with the most is disconnected."""

CONNECTION_STREAMS_MAX: Final = 4096
"""Calls under way on one client connection; further ones wait at the client."""

EXCHANGE_CALLS_MAX: Final = 1024
"""Calls in one message of an exchange, and calls under way in one that is not read meanwhile."""

CALL_METADATA_BYTES_MAX: Final = 16 * 1024
"""Bytes of one call's gRPC metadata."""

DISK_RESERVE_BYTES_MIN: Final = 512 * 1024 * 1024
"""Free bytes below which writes are refused: 2 % of the data disk, but at least this."""

DISK_RESERVE_BYTES_MAX: Final = 4 * 1024 * 1024 * 1024
"""The reserve of large disks."""

RECEIPT_GROUPS_EXPIRED_MAX: Final = 4
"""Groups of receipts that may be dropped for their age while one group is applied."""

TRIMMED_RECEIPT_GROUPS_MAX: Final = 256
"""The same, for a group that trims history."""
