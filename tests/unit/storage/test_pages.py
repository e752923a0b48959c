"""A pooled page has more keys than a read asks for. The others do not concern that read."""

import pytest
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.pages import AgentScan, Scope, picked

from tests.helpers.served_node import rule, run, serving

HOUR_US = 3600 * 10**6
READS = {
    "forward": lambda reader, name: reader.spans(AgentScan(Scope("ns", "a", f"{name}/"))),
    "backward": lambda reader, name: reader.spans_backward(
        AgentScan(Scope("ns", "a", f"{name}/")), 10
    ),
    "across agents": lambda reader, name: reader.parts(Scope("ns", name, "", True)),
}


def values(store, at, read, name):
    with store.view() as view:
        spans = filter(None, read(view.page_reader(at), name))
        return [bytes(row.value) for span in spans for row in picked(span.page.rows, span.indexes)]


def read_all(reader, _name):
    yield from reader.spans(AgentScan(Scope("ns", "a", "")))
    yield from reader.parts(Scope("ns", "", "", True))


@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_a_trimmed_key_fails_only_the_reads_that_ask_for_it(tmp_path, read):
    clock = [1_700_000_000_000_000]

    def writes(value, *names):
        places = [place for name in names for place in (("a", f"{name}/1"), (name, "k"))]
        return [(*place, value) for place in places]

    async def scenario():
        async with serving(tmp_path, now_us=lambda: clock[-1]) as served:
            store = served.files.store
            await served.commit(rule(versions=1))
            first = await served.commit(*writes("1", "bob", "cy", "dee"))
            values(store, first.commit_ts, read_all, "")
            at = (await served.commit(*writes("2", "cy"))).commit_ts
            await served.commit(*writes("3", "bob", "dee"))
            clock.append(clock[-1] + 2 * HOUR_US)
            await served.commit(("other", "k", "1"))
            for _ in range(4):
                await served.trim_step()

            misses = store.page_pool.counts.misses
            assert values(store, at, read, "cy") == [b"2"]
            for name, other in (("bob", "dee"), ("dee", "bob")):
                with pytest.raises(RequestError) as raised:
                    values(store, at, read, name)
                assert raised.value.reason is Reason.TRIMMED
                assert other not in str(raised.value)
            assert values(store, store.head.commit_ts, read, "bob") == [b"3"]
            assert store.page_pool.counts.misses == misses

    run(scenario)
