"""Interleaves a `prune` with other calls, and imitates the erasing `prune` of earlier releases."""

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from statehouse._shared.backup.erasure_export import AFTER_REWRITE
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.langgraph._format import layout
from statehouse.integrations.langgraph._format.chunks import split
from statehouse.integrations.langgraph._saver.loading.reader import read_channels
from statehouse.integrations.langgraph._saver.records import RawCodec
from statehouse.integrations.langgraph._saver.writing.steps import Steps


class HookedSaver(StatehouseSaver):
    """Calls its `hooks` before each transaction, after the reads that this is computed from."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.hooks = hooks = []

        class HookedSteps(Steps):
            def begin(self, *arguments, **metadata):
                for hook in hooks:
                    hook()
                return super().begin(*arguments, **metadata)

        steps = self._parts.steps
        self._parts = replace(self._parts, steps=HookedSteps(steps.inputs, steps.group_commit))


class SteppedPrune:
    """A `prune` that waits before each transaction. It ends with its `with` block."""

    def __init__(self, client, thread):
        self.is_done = False
        self._lock = threading.Lock()
        self._may_continue, self._is_waiting = threading.Semaphore(0), threading.Semaphore(0)
        self._executor = ThreadPoolExecutor(1)
        self._result = self._executor.submit(self._run, client, thread)
        self._is_waiting.acquire()

    def advance(self, transactions=1):
        with self._lock:
            for _ in range(transactions):
                if not self.is_done:
                    self._may_continue.release()
                    self._is_waiting.acquire()

    def finish(self):
        while not self.is_done:
            self.advance()

    def _run(self, client, thread):
        try:
            with HookedSaver(client) as saver:
                saver.hooks.append(self._wait)
                saver.prune([thread])
        finally:
            self.is_done = True
            self._is_waiting.release()

    def _wait(self):
        self._is_waiting.release()
        self._may_continue.acquire()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.finish()
        self._executor.shutdown()
        self._result.result()


def old_erasing_prune(client, thread):
    """Prune as 0.13.0 did with `erase_on_delete`: rewrite the rest, and erase all that is older.

    The data that it has left must stay readable.
    """
    StatehouseSaver(client).prune([thread])
    start = client.head().commit_ts + 1
    for key in client.list_keys(thread, prefix=layout.NEWEST):
        client.delete(thread, key)
    with client.begin_transaction(reason=AFTER_REWRITE) as tx:
        for row in client.scan_prefix(thread, layout.THREAD_KEYS):
            if row.key.startswith(layout.CHANNELS) and row.commit_ts < start:
                tx.delete(thread, row.key)
            elif row.key.startswith(layout.TRANSCRIPTS):
                tx.write(thread, row.key, row.value)
    for record in client.scan_prefix(thread, layout.CHECKPOINTS):
        graph, checkpoint_id = layout.GraphKeys.of_checkpoint(thread, record.key)
        rows = client.scan_prefix(thread, graph.channels, at=record.commit_ts)
        content = record.value | {"values": {}}
        content.pop(layout.RESTORED_SEEDS, None)
        with client.begin_transaction(reason=AFTER_REWRITE) as tx:
            for name, value in read_channels(RawCodec(), graph, record, rows).items():
                cut, parts = split(*value, None)
                content["values"][name] = cut.descriptor().to_json()
                for key, part in zip(cut.keys(graph.channel(name)), parts.values(), strict=True):
                    tx.write(thread, key, part)
            tx.write(thread, graph.newest, checkpoint_id)
            tx.write(thread, record.key, content)
        for row in client.scan_prefix(thread, graph.writes(checkpoint_id)):
            client.put(thread, row.key, row.value, reason=AFTER_REWRITE)
    client.erase(thread, prefix=layout.THREAD_KEYS, before=start, reason=AFTER_REWRITE, timeout=0)
