"""The limits that the SDK checks before sending a request.

The SDK never imports the server, so the values are repeated here and a test compares them.
"""

from typing import Final

NAME_BYTES_MAX: Final = 1024
"""UTF-8 bytes of a namespace, an agent id or a key."""

VALUE_BYTES_MAX: Final = 64 * 1024 * 1024
"""Bytes of one value: JSON text or raw bytes."""

DUMP_RECORD_CHARS_MAX: Final = 8 * VALUE_BYTES_MAX
"""Characters of one key's record in a dump, or of one commit in a history file.

It leaves room for indentation and escapes. Only the SDK enforces this.
"""

ATTACHMENT_BYTES_MAX: Final = 256 * 1024
"""Bytes of the attachment of one value, such as its vectors."""

PART_BYTES_MAX: Final = 1024 * 1024
"""Bytes of one part of a large value, and of a value that is appended or uses the v1 protocol."""

UPLOAD_BYTES_MAX: Final = 64 * 1024 * 1024
"""Bytes of all large values of one transaction."""

TRANSACTION_OPERATIONS_MAX: Final = 1024
"""Operations in one transaction."""

TRANSACTION_PRECONDITIONS_MAX: Final = 4096
"""Preconditions in one transaction, its read set included."""

TRANSACTION_RANGES_MAX: Final = 64
"""Lists and scans that one transaction may have read."""

TRANSACTION_BYTES_MAX: Final = 3 * 1024 * 1024
"""Bytes of one encoded transaction, without the values that the SDK uploads in parts."""

METADATA_BYTES_MAX: Final = 16 * 1024
"""UTF-8 bytes of all strings in a transaction's metadata."""

METADATA_CAUSES_MAX: Final = 64
"""Commits that one transaction names as its causes."""

PROVENANCE_ENTRIES_MAX: Final = 1024
"""Provenance entries of one transaction: reads and causes from `tx.observe` and `tx.link`."""

PROVENANCE_BYTES_MAX: Final = 256 * 1024
"""UTF-8 bytes of the names in those entries."""

ATTRIBUTES_MAX: Final = 32
"""(name, value) pairs in the attributes of one agent, or in one search for agents."""

ATTRIBUTE_NAME_BYTES_MAX: Final = 128
"""UTF-8 bytes of the name of an attribute."""

ATTRIBUTE_VALUE_BYTES_MAX: Final = 256
"""UTF-8 bytes of one value of an attribute."""

TRANSACTION_ATTRIBUTE_UPDATES_MAX: Final = 128
"""Operations that set or update attributes in one transaction."""

JSON_DEPTH_MAX: Final = 512
"""Levels of nesting of a JSON value."""

GET_MANY_KEYS_MAX: Final = 1024
"""Keys of one multi-key read."""

MESSAGE_BYTES_MAX: Final = 4 * 1024 * 1024
"""Bytes of one request, or of the response to a call that is not streamed."""

STREAM_MESSAGE_BYTES_MAX: Final = 12 * 1024 * 1024
"""Bytes of one message of a streamed response, such as a replay."""

EXCHANGE_CALLS_MAX: Final = 1024
"""Calls batched in one message of the multiplexed `Exchange` stream."""

INTEGER_DIGITS_MAX: Final = 4300
"""Decimal digits of an integer inside a value. Only the SDK enforces this."""

TTL_US_MIN: Final = 1_000_000
"""The shortest TTL of a value, in microseconds."""

TTL_US_MAX: Final = 10 * 366 * 24 * 60 * 60 * 1_000_000
"""The longest TTL of a value, in microseconds: ten years."""

LEASE_TTL_US_MIN: Final = 1_000_000
"""The shortest TTL of a lease, in microseconds."""

LEASE_TTL_US_MAX: Final = 24 * 60 * 60 * 1_000_000
"""The longest TTL of a lease, in microseconds."""

SEARCH_TEXTS_MAX: Final = 32
"""Texts in one call of `find_text`."""

SEARCH_AGENTS_MAX: Final = 1024
"""Agents, or keys, that one call of `find_text` names."""
