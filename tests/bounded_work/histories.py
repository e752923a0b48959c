"""Old stores, each with many of one thing. The scenarios all read and write the agent `a`.

Every history has the same beginning and end, and one function of `HISTORIES` writes its middle.
"""

import msgspec
from statehouse_cluster.interfaces import Entry, Position
from statehouse_server.core import access, codec, large_values
from statehouse_server.core.attributes import AttributesUpdate
from statehouse_server.core.feature_levels import BOUNDED_WORK_LEVEL, FEATURE_LEVEL
from statehouse_server.core.keys import latest_key
from statehouse_server.core.model import (
    BeginUpload,
    Committed,
    Expectation,
    Kind,
    Metadata,
    Submission,
    UploadValue,
)
from statehouse_server.core.system_records import (
    Cursor,
    Erasure,
    Fork,
    Label,
    Lease,
    Ownership,
    Removal,
    Rule,
)

from tests.oracle.writing import (
    START_US,
    Writer,
    delete,
    entry_body,
    expect,
    read_range,
    system_operation,
    version_is,
    write,
)

HOUR_US = 3600 * 1_000_000
EARLY = 3
"""The last commit of the beginning."""
FIRST_SEQUENCE = 1000
"""The history's client leaves the lower sequences unused."""
KEYS = ("k", "langgraph/channel//messages/0")
VALUE = b'{"field":1}'
THREAD = (("framework", "chat"), ("user_id", "ada"))


class History:
    """Applies one log entry per commit to a `StateStore`."""

    def __init__(self, store):
        self.store = store
        self.now_us = START_US
        self.level = FEATURE_LEVEL
        self._writer = Writer()
        self._writer.sequence = FIRST_SEQUENCE

    @property
    def last(self):
        return self.store.head.commit_ts

    def write_all(self, write_middle, size):
        if write_middle is pins_of_an_earlier_level:
            self.level = BOUNDED_WORK_LEVEL - 1
        self.commit(write("inherited", VALUE, agent="parent"))
        self.commit(*[write(key, VALUE) for key in KEYS])
        self.change(Fork("a", 2), "fork")
        self.commit(
            write("out", VALUE, agent="reader"), ranges=[read_range("many/", commit_ts=EARLY)]
        )
        write_middle(self, size)
        self.commit(write("k", VALUE))  # Nothing pins this version, which the next commit replaces.
        self.commit(
            *[write(key, VALUE) for key in KEYS], preconditions=[version_is("x", 0, agent="x")]
        )
        self.change(AttributesUpdate(set=THREAD))
        self.change(Label("end", self.last))

    def apply(self, *submissions, **steps):
        self.now_us += 1
        body = entry_body(*submissions, at_us=self.now_us, **steps)
        payload = codec.encode_entry_body(msgspec.structs.replace(body, level=self.level))
        index = self.store.position().index + 1
        return self.store.apply([Entry(index, 1, payload)], Position(index, 1), None)[0]

    def commit(self, *operations, **options):
        (result,) = self.apply(self._writer.submit(*operations, born_at=self.last, **options))
        assert isinstance(result, Committed), result
        while self.store.head.erasures:
            self.apply(erases=True)

    def change(self, record, agent="a"):
        self.commit(system_operation(record, agent=agent))

    def trim(self):
        self.change(Rule(versions=1))
        self.now_us += 2 * HOUR_US
        self.commit(write("now", agent="clock"))
        while True:
            self.apply(trims=True)
            with self.store.view() as view:
                if view.sweep.ended_at_us:
                    return


HISTORIES = []


def history(write_middle):
    HISTORIES.append(write_middle)
    return write_middle


def many_keys(size):
    return [f"many/{number:06}" for number in range(size)]


@history
def keys(store, size):
    for key in many_keys(size):
        store.commit(write(key, VALUE), metadata=Metadata(run_id="run", caused_by=(EARLY,)))


@history
def deleted_keys(store, size):
    keys(store, size)
    for key in many_keys(size):
        store.commit(delete(key))


@history
def erased_keys(store, size):
    keys(store, size)
    store.change(Erasure(prefix="many/"))


@history
def trimmed_keys(store, size):
    deleted_keys(store, size)
    store.trim()


@history
def keys_of_a_removed_agent(store, size):
    keys(store, size)
    store.change(Removal())


@history
def expiring_keys(store, size):
    for key in many_keys(size):
        store.commit(write(key, VALUE, ttl_us=HOUR_US))
    store.change(Fork("a", store.last), "heir")


@history
def replaced_versions(store, size):
    for _ in range(size):
        store.commit(write("k", VALUE))


@history
def large_values_deleted_together(store, size):
    names = many_keys(size // 32)
    for key in names:
        store.commit(write(key, bytes(32_000), kind=Kind.BYTES))
    store.commit(*map(delete, names))


@history
def large_read_sets(store, size):
    absent = [expect(key, Expectation.ABSENT) for key in many_keys(400)]
    for _ in range(size // 16):
        store.commit(write("k", VALUE), preconditions=absent)


@history
def listings_of_replaced_keys(store, size):
    for key in many_keys(size) * 2:
        store.commit(write(key, VALUE))
    store.commit(
        write("out", VALUE, agent="reader"), ranges=[read_range("many/", commit_ts=store.last)]
    )


@history
def labels(store, size):
    for number in range(size):
        store.change(Label(f"label-{number}", store.last))


@history
def deleted_labels(store, size):
    """Half of them were at the fork's point, and half at points of their own."""
    store.commit(*[write(key, VALUE) for key in KEYS])
    for number in range(size):
        store.change(Label(f"label-{number}", store.last if number % 2 else 2))
    for number in range(size):
        store.change(Label(f"label-{number}", 0))


@history
def deleted_labels_at_a_trimmed_point(store, size):
    replaced_versions(store, 2)
    store.trim()
    deleted_labels(store, size)


@history
def forks(store, size):
    store.commit(*[write(key, VALUE) for key in KEYS])
    for number in range(size):
        store.change(Fork("a", store.last), f"many/{number}")


@history
def removed_forks(store, size):
    forks(store, size)
    for number in range(size):
        store.change(Removal(), f"many/{number}")


@history
def pins_of_an_earlier_level(store, size):
    """To see whether a fork inherits the deleted label, a step must get past all the others."""
    store.change(Label("deleted", 2))
    labels(store, size)
    store.change(Label("deleted", 0))


@history
def emptied_agents(store, size):
    for agent in many_keys(size):
        store.commit(
            write("k", agent=agent), delete("k", agent=agent), metadata=Metadata(run_id="run")
        )


@history
def erased_and_removed_agents(store, size):
    for agent in many_keys(size):
        store.change(AttributesUpdate(set=THREAD), agent)
        store.change(Lease("lease", "holder", HOUR_US), agent)
        store.change(Erasure(), agent)
        store.change(Removal(), agent)


@history
def threads_and_memories(store, size):
    for number in range(size):
        store.change(AttributesUpdate(set=THREAD), f"many/{number}")
        store.change(AttributesUpdate(set=(*THREAD, ("turn", str(number)))))
        memory = write(f"ada/:{number}", VALUE, agent="store/memories")
        store.commit(memory, metadata=Metadata(run_id=f"run-{number}", extra=(("thread_id", "a"),)))


@history
def leases_and_ownerships(store, size):
    for number in range(size):
        store.change(Lease(f"held-{number}", "holder", HOUR_US))
        store.change(Lease(f"ended-{number}", "holder", HOUR_US))
        store.change(Lease(f"ended-{number}"))
        store.change(Ownership(f"owner-{number}", ("owned",)))


@history
def cursors(store, size):
    for number in range(size):
        store.change(Cursor(f"cursor-{number}", store.last, "reader"))


@history
def deleted_cursors(store, size):
    cursors(store, size)
    for number in range(size):
        store.change(Cursor(f"cursor-{number}", 0, deleted=True))


@history
def deleted_rules(store, size):
    for prefix in many_keys(size):
        store.change(Rule(prefix, versions=1))
        store.change(Rule(prefix, deleted=True))
    replaced_versions(store, 2)
    store.trim()


@history
def namespaces(store, size):
    for number in range(size):
        store.commit(write("k", namespace=f"customer-{number}"))
    replaced_versions(store, 2)
    store.trim()


@history
def users(store, size):
    for number in range(size):
        store.commit(access.operation_of(access.User(f"user-{number}", (access.ADMIN,))))


@history
def erasures_of_one_agent(store, size):
    for key in many_keys(size):
        for agent in ("a", "fork"):
            store.commit(write(key, VALUE, agent=agent))
            store.change(Erasure(key=key), agent)


@history
def reuses_of_one_name(store, size):
    for _ in range(size):
        store.commit(write("k", VALUE))
        store.change(Removal())


@history
def open_uploads(store, size):
    manifest = large_values.single_part_manifest(Kind.BYTES, b"part")
    for key in many_keys(size):
        upload = BeginUpload((UploadValue(latest_key("default", "a", key), manifest),))
        store.apply(codec.encode_submission(Submission(0, 0, b"", upload=upload)))
