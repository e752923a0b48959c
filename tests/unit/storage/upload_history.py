"""A history with large values, which are uploaded in parts."""

from statehouse._values import manifests
from statehouse_server.core import codec, limits
from statehouse_server.core.keys import Table, latest_key
from statehouse_server.core.large_values import PartAddress
from statehouse_server.core.model import (
    BeginUpload,
    Committed,
    Kind,
    Submission,
    UploadPart,
    UploadValue,
)
from statehouse_server.core.system_records import Erasure

from tests.oracle.writing import (
    entry_body,
    system_operation,
    transaction,
    write,
)
from tests.unit.storage.timed_history import History

DATA = b"a" * limits.PART_BYTES_MAX + b"tail"
MANIFEST = manifests.encode(DATA, False)


class Log(History):
    """A history with uploads of DATA."""

    def submit(self, upload, txn=None, user=""):
        encoded = b"" if txn is None else codec.encode_transaction(txn)
        command = codec.encode_submission(Submission(0, 0, encoded, user, upload=upload))
        return self.store.commit(command, at_us=self.now_us)[0]

    def begin(self, key="k", agent="a", user="", manifest=MANIFEST):
        begin = BeginUpload((UploadValue(latest_key("default", agent, key), manifest),))
        result = self.submit(begin, user=user)
        return bytes.fromhex(result.results[0].key) if isinstance(result, Committed) else result

    def upload(self, key="k", agent="a", data=DATA):
        upload_id = self.begin(key, agent, manifest=manifests.encode(data, False))
        for index, part in enumerate(manifests.split(data)):
            assert isinstance(self.submit(UploadPart(upload_id, 0, index, bytes(part))), Committed)
        return upload_id

    def transaction(self, *operations, **options):
        self.writer.sequence += 1
        return transaction(*operations, sequence=self.writer.sequence, **options)

    def put(self, key="k", agent="a"):
        result = self.submit(self.upload(key, agent), self.transaction(large(key, agent)))
        return result.commit_ts, result.versions[0]

    def erase(self, agent="a", **scope):
        self.commit(system_operation(Erasure(**scope), agent=agent))
        self.store.apply(entry_body(at_us=self.now_us, erases=True))

    def tail(self, version, key="k", agent="a"):
        address = PartAddress("default", agent, key, *version, 1, MANIFEST[-32:])
        with self.view() as view:
            return next(filter(None, view.parts.find(address)), None)

    def stored(self):
        return self.rows(Table.PARTS), self.rows(Table.UPLOADS)

    def fault(self, **scope):
        with self.view() as view:
            return list(view.verify(**scope))[-1].fault


def large(key="k", agent="a"):
    return write(key, MANIFEST, agent=agent, kind=Kind.LARGE)
