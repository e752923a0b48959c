"""Helpers for the tests of the cost of listings."""

import pytest
from statehouse._client.calls import reads, skims
from statehouse._client.session.session import Session
from statehouse._client.wire import decode

SIZES = (35, 70)


def assert_constant(costs):
    assert 0 < costs[1] <= costs[0], costs


def count_reads(monkeypatch):
    """Return a function that counts the records and names that the SDK read since its last call."""
    records, result_of, items = [], decode.result_of, reads.items
    encoded_result_of = decode.encoded_result_of

    def counting(record, *arguments):
        records.append(record)
        return result_of(record, *arguments)

    def counting_encoded(make_result, record, served_at):
        def make_counted(*fields):
            records.append(record)
            return make_result(*fields)

        return encoded_result_of(make_counted, record, served_at)

    async def counting_skimmed(session, request, read=skims.read):
        results = await read(session, request)
        # Of an ancestor, a walk gets only a few ids. `record_reads` counts their bytes.
        for skim in (skim for skim in request.skims if "parent" not in skim.members):
            records.extend(row for row in results[skim.query] if row.data is not None)
        return results

    async def counting_items(*arguments):
        listed = await items(*arguments)
        records.extend(listed)
        return listed

    def count():
        total = len(records)
        records.clear()
        return total

    monkeypatch.setattr(decode, "result_of", counting)
    monkeypatch.setattr(decode, "encoded_result_of", counting_encoded)
    monkeypatch.setattr(skims, "read", counting_skimmed)
    monkeypatch.setattr(reads, "items", counting_items)
    return count


def record_reads(monkeypatch):
    """Return a list that gets the size of each range read, with the large values that it loaded."""
    sizes, collect = [], Session.collect

    async def recording(self, request, **options):
        responses = await collect(self, request, **options)
        sizes.append(sum(response.ByteSize() for response in responses))
        return responses

    monkeypatch.setattr(Session, "collect", recording)
    return sizes


@pytest.fixture
def records_read(monkeypatch):
    return count_reads(monkeypatch)
