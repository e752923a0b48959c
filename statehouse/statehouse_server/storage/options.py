"""RocksDB options."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from rocksdict import (
    BlockBasedIndexType,
    BlockBasedOptions,
    Cache,
    DBCompactionStyle,
    DBCompressionType,
    DBRecoveryMode,
    Options,
)

from statehouse_server.core.keys import Table
from statehouse_server.core.limits import CACHE_BYTES_DEFAULT

_ROW_CACHE_BYTES_MAX = 16 * 1024 * 1024
_WRITE_BUFFERS_BYTES = 32 * 1024 * 1024
_TABLE_WRITE_BUFFER_BYTES = 16 * 1024 * 1024
_WAL_BYTES = 64 * 1024 * 1024
_BLOCK_BYTES = 8 * 1024
_BLOOM_BITS = 10
_METADATA_BLOCK_BYTES = 4 * 1024
_OPEN_FILES = 512
_MANIFEST_BYTES = 1024 * 1024  # manifest.py reads all of it at every open
_LOG_FILE_BYTES = 1024 * 1024
_COMPACTION_BYTES_MIN = 16 * 1024 * 1024
_COMPACTION_BYTES_MAX = 1024 * 1024 * 1024
_FILE_BYTES_MAX = 64 * 1024 * 1024
_BASE_LEVEL_BYTES_MAX = 256 * 1024 * 1024
_NEVER_REACHED = 1_000_000
_DELETED_ROWS_MAX = 1024
"""A file is compacted at once if this many deleted rows lie close together."""

# These tables are only scanned, or read by keys that exist, so Bloom filters would not help.
_WITHOUT_BLOOM_FILTER = (
    Table.EVENTS,
    Table.AGENT_EVENTS,
    Table.TIMES,
    Table.RESULT_EXPIRIES,
    Table.FORKS,
    Table.RUNS,
    Table.CAUSES,
    Table.PINS,
)


class Sizes(NamedTuple):
    """Limits that let each compaction fit into the disk reserve.

    With RocksDB's defaults, one compaction may write 1.6 GB before it deletes anything.
    """

    compaction_bytes: int
    file_bytes: int
    base_level_bytes: int
    """The size of the first level below level 0, which is often compacted as a whole."""

    @classmethod
    def within(cls, reserve_bytes: int) -> Sizes:
        size_bytes = min(max(reserve_bytes // 4, _COMPACTION_BYTES_MIN), _COMPACTION_BYTES_MAX)
        file_bytes = min(size_bytes // 4, _FILE_BYTES_MAX)
        return cls(size_bytes, file_bytes, min(size_bytes, _BASE_LEVEL_BYTES_MAX))


class _Caches(NamedTuple):
    """The read caches, which all databases and tables of a process share."""

    blocks: Cache
    """Holds data, index and filter blocks."""
    rows: Cache
    """A few keys get most reads, and each would take a whole block of about thirty rows."""

    @classmethod
    def of_size(cls, size_bytes: int) -> _Caches:
        row_bytes = min(size_bytes // 4, _ROW_CACHE_BYTES_MAX)
        # RocksDB's default cache has many shards, and a block larger than a shard, such as the
        # filter of a large file, is read again for every get. This type has few shards.
        return cls(Cache.new_hyper_clock_cache(size_bytes - row_bytes, 0), Cache(row_bytes))


_caches = _Caches.of_size(CACHE_BYTES_DEFAULT)


def set_cache_size(size_bytes: int) -> None:
    """Sets the total size of the read caches of the databases that this process opens next."""
    # A clock cache cannot grow far beyond its initial capacity, so it is replaced, not resized.
    global _caches
    _caches = _Caches.of_size(size_bytes)


def database(create: bool, wal_directory: Path | None = None) -> Options:
    """Returns the database-wide options, which bound memory use regardless of database size.

    One limit covers the write buffers of all tables, and thus the WAL replayed at startup; the
    caches and the number of open files bound the rest. Two background jobs, a flush and a
    compaction, leave CPU for requests. bytes_per_sync spreads out their writes, so that a node does
    not stall while the kernel writes back a gigabyte.
    """
    options = Options(raw_mode=True)
    options.create_if_missing(create)
    options.create_missing_column_families(create)
    options.set_error_if_exists(create)
    options.set_wal_recovery_mode(DBRecoveryMode.point_in_time())
    if wal_directory is not None:
        options.set_wal_dir(str(wal_directory))
    options.set_atomic_flush(True)
    options.set_paranoid_checks(True)
    options.set_db_write_buffer_size(_WRITE_BUFFERS_BYTES)
    options.set_max_total_wal_size(_WAL_BYTES)
    options.set_max_background_jobs(2)
    options.set_max_manifest_file_size(_MANIFEST_BYTES)
    options.set_max_open_files(_OPEN_FILES)
    # RocksDB would start 15 threads for each table, although it opens only a few files at once.
    options.set_max_file_opening_threads(1)
    options.set_bytes_per_sync(1024 * 1024)
    options.set_keep_log_file_num(2)
    options.set_max_log_file_size(_LOG_FILE_BYTES)
    options.set_stats_dump_period_sec(0)
    options.set_stats_persist_period_sec(0)
    options.set_row_cache(_caches.rows)
    return options


def table(table_id: Table, sizes: Sizes) -> Options:
    options = Options(raw_mode=True)
    options.set_block_based_table_factory(_block_options(table_id))
    options.set_write_buffer_size(_TABLE_WRITE_BUFFER_BYTES)
    options.set_compression_type(DBCompressionType.lz4())
    options.set_level_compaction_dynamic_level_bytes(True)
    options.set_max_compaction_bytes(sizes.compaction_bytes)
    options.set_target_file_size_base(sizes.file_bytes)
    options.set_max_bytes_for_level_base(sizes.base_level_bytes)
    if table_id is Table.TIMES:
        # Rows arrive in order: level compaction would only move its small files, never merge them.
        options.set_compaction_style(DBCompactionStyle.universal())
    if table_id is Table.ATTRIBUTE_INDEX:
        # Every update deletes rows, which searches step over until a compaction drops them.
        options.add_compact_on_deletion_collector_factory(
            2 * _DELETED_ROWS_MAX, _DELETED_ROWS_MAX, 0
        )
    return options


def disable_write_stalls(table_options: Options) -> None:
    """Lifts the limits at which RocksDB holds a table's writes back."""
    table_options.set_max_write_buffer_number(_NEVER_REACHED)
    table_options.set_level_zero_slowdown_writes_trigger(_NEVER_REACHED)
    table_options.set_level_zero_stop_writes_trigger(_NEVER_REACHED)
    table_options.set_soft_pending_compaction_bytes_limit(0)
    table_options.set_hard_pending_compaction_bytes_limit(0)


def _block_options(table: Table) -> BlockBasedOptions:
    """Returns SST options with indexes and filters partitioned into small cached blocks.

    Unpartitioned, each would take megabytes and evict data blocks whenever it is read.
    """
    blocks = BlockBasedOptions()
    blocks.set_block_cache(_caches.blocks)
    blocks.set_block_size(_BLOCK_BYTES)
    blocks.set_cache_index_and_filter_blocks(True)
    blocks.set_pin_l0_filter_and_index_blocks_in_cache(True)
    blocks.set_index_type(BlockBasedIndexType.two_level_index_search())
    blocks.set_partition_filters(True)
    blocks.set_metadata_block_size(_METADATA_BLOCK_BYTES)
    blocks.set_pin_top_level_index_and_filter(True)
    if table not in _WITHOUT_BLOOM_FILTER:
        blocks.set_bloom_filter(_BLOOM_BITS, False)
    return blocks
