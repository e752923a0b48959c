"""History reads resume at a pinned point after failures, and the client verifies proofs."""

import math
from dataclasses import replace
from hashlib import sha256
from types import SimpleNamespace

import pytest
from statehouse._client.calls import history, replay
from statehouse._client.wire import requests
from statehouse.errors import (
    HistoryReplacedError,
    HistoryRewrittenError,
    PointOutOfRangeError,
    UnavailableError,
    UnverifiableError,
)
from statehouse.models.events import Progress
from statehouse.models.history import Head
from statehouse_proto.v2 import common_pb2 as common
from statehouse_proto.v2 import history_pb2 as wire
from statehouse_proto.v2 import state_pb2 as state
from statehouse_proto.v2.cluster_pb2 import StatusResponse

from tests.fakes.scripted_session import MODULES_WITH_CLOCK, ScriptedSession, lost, rejected


def version(number, commit_ts=None):
    record = state.Record(key="k", version=number, commit_ts=commit_ts or 10 * number, exists=True)
    record.value.json = b"1"
    return wire.VersionedRecord(record=record, agent_id="a")


def page(*versions, served_at=100):
    return wire.VersionsResponse(versions=versions, served_at=served_at)


def versions_of(session, **options):
    request = requests.build(wire.VersionsRequest, namespace="n", agent_id="a", key="k", **options)
    return [row.version for row in session.collect(history.versions(session, request))]


class TestVersions:
    def test_resume_after_the_last_delivered_version(self):
        session = ScriptedSession(
            Versions=[
                [page(version(1)), page(version(2)), lost()],
                [page(version(3), version(4))],
            ]
        )
        assert versions_of(session) == [1, 2, 3, 4]
        assert [request.after_version for request in session.requests["Versions"]] == [0, 2]

    def test_reverse_resumes_downwards(self):
        session = ScriptedSession(
            Versions=[[page(version(4), version(3)), lost()], [page(version(2))]]
        )
        assert versions_of(session, newest_first=True) == [4, 3, 2]
        assert session.requests["Versions"][1].after_version == 3

    def test_concurrently_written_versions_are_omitted(self):
        session = ScriptedSession(
            Versions=[
                [page(version(1), served_at=15), lost()],
                [page(version(2), served_at=99)],
            ]
        )
        assert versions_of(session) == [1]

    def test_restart_if_nothing_was_delivered(self):
        session = ScriptedSession(
            Versions=[[page(served_at=5), lost()], [page(version(1), served_at=20)]]
        )
        assert versions_of(session) == [1]

    def test_limit_counts_versions_delivered_before_the_failure(self):
        session = ScriptedSession(
            Versions=[
                [page(version(1, 10), version(2, 10)), lost()],
                [page(version(3))],
            ]
        )
        assert versions_of(session, limit=3) == [1, 2, 3]
        assert session.requests["Versions"][1].limit == 1

    def test_no_request_is_sent_after_the_limit_is_reached(self):
        session = ScriptedSession(Versions=[[page(version(1), version(2)), lost()]])
        assert versions_of(session, limit=2) == [1, 2]

    def test_a_label_is_resolved_once(self):
        session = ScriptedSession(
            Resolve=[wire.ResolveResponse(commit_ts=30)],
            Versions=[[page(version(1)), lost()], [page(version(2))]],
        )
        assert versions_of(session, **requests.span(None, "then", None)) == [1, 2]
        assert [request.end.commit_ts for request in session.requests["Versions"]] == [30, 30]
        assert session.requests["Resolve"][0].at.label == "then"

    def test_raises_when_no_node_responds(self, monkeypatch):
        session = ScriptedSession(Versions=[lost() for _ in range(1000)])
        monkeypatch.setattr(session, "timeout_s", 0.0)
        with pytest.raises(UnavailableError):
            versions_of(session)


# -- Replay and watch


def events(*numbers, served_at=None):
    items = [state.Event(commit_ts=number) for number in numbers]
    return state.ReplayResponse(events=items, served_at=served_at or numbers[-1])


def empty(served_at):
    """A progress report: a response without events."""
    return state.ReplayResponse(served_at=served_at)


def watch_items(session, after, **options):
    """Return what a watch yields until its script ends with a final error."""
    request = requests.watch("n", "a", "", after, stale=False)
    start = replay.start_now(request, math.inf) if after is None else None
    stream = replay.events(session, request, start=start, **options)
    items = session.collect(stream, final_errors=(PointOutOfRangeError,))
    return [item if isinstance(item, Progress) else item.commit_ts for item in items]


# A non-retryable error that ends a scripted watch.
END = rejected(PointOutOfRangeError("the end of the script"))


class TestWatch:
    def test_resumes_after_the_last_event(self):
        session = ScriptedSession(Replay=[[events(3), events(5), lost()], [events(5, 7), END]])
        assert watch_items(session, 2) == [3, 5, 7]
        assert [request.start.commit_ts for request in session.requests["Replay"]] == [3, 6]
        assert all(request.follow for request in session.requests["Replay"])

    def test_watch_from_zero_skips_only_previously_trimmed_events(self):
        session = ScriptedSession(
            Resolve=[wire.ResolveResponse(commit_ts=9)],
            Replay=[[events(3), lost()], [events(9), lost()], [events(12), END]],
        )
        assert watch_items(session, 0) == [3, 9, 12]
        assert [request.skip_trimmed for request in session.requests["Replay"]] == [
            True,
            True,
            False,
        ]

    def test_range_reported_as_empty_is_not_requested_again(self):
        session = ScriptedSession(Replay=[[events(3), empty(40), lost()], [events(41), END]])
        assert watch_items(session, 2) == [3, 41]
        assert session.requests["Replay"][1].start.commit_ts == 41

    def test_starts_now_by_default(self):
        session = ScriptedSession(
            Resolve=[wire.ResolveResponse(commit_ts=9)], Replay=[[events(10), END]]
        )
        assert watch_items(session, None) == [10]
        (request,) = session.requests["Replay"]
        # From here on, trimmed events must not be skipped silently.
        assert (request.start.commit_ts, request.skip_trimmed) == (10, False)

    def test_stale_watch_does_not_ask_the_leader_for_its_start(self):
        resolved = wire.ResolveResponse(commit_ts=9)
        session = ScriptedSession(Resolve=[resolved], Replay=[[events(10), END]])
        request = requests.watch("n", "a", "", None, stale=True)
        session.collect(
            replay.events(session, request, start=replay.start_now(request, math.inf)),
            final_errors=(PointOutOfRangeError,),
        )
        assert session.requests["Resolve"][0].consistency == common.CONSISTENCY_STALE

    def test_last_is_resent_only_if_the_search_was_interrupted(self):
        responses = [
            [empty(0), lost()],
            [empty(7), lost()],
            [events(8, 9), END],
        ]
        session = ScriptedSession(Resolve=[wire.ResolveResponse(commit_ts=9)], Replay=responses)
        stream = replay.events(session, requests.replay("n", "a", last=1, follow=True))
        items = session.collect(stream, final_errors=(PointOutOfRangeError,))
        assert [event.commit_ts for event in items] == [8, 9]
        _, retry, after = session.requests["Replay"]
        assert (retry.last, after.last, after.start.commit_ts) == (1, 0, 8)

    def test_timeout_restarts_when_a_node_ends_the_stream(self, monkeypatch):
        now_s = 0.0
        clock = SimpleNamespace(monotonic=lambda: now_s)
        for module in MODULES_WITH_CLOCK:
            monkeypatch.setattr(module, "time", clock)
        session = ScriptedSession(Replay=[[events(1)], lost(), [events(2), END]])
        seen = []

        async def read_slowly():
            nonlocal now_s
            async for batch in replay.events(session, requests.watch("n", "a", "", 1, stale=False)):
                seen.extend(event.commit_ts for event in batch)
                now_s += 60

        with pytest.raises(PointOutOfRangeError):
            session.run(read_slowly())
        assert seen == [1, 2]

    def test_progress_is_reported_between_events(self):
        session = ScriptedSession(Replay=[[empty(2), events(3, 5, served_at=6), empty(40), END]])
        assert watch_items(session, 1, progress=True) == [
            Progress(2),
            3,
            5,
            Progress(6),
            Progress(40),
        ]


class TestReplayBounds:
    def test_a_label_at_the_end_is_resolved_once(self):
        session = ScriptedSession(
            Resolve=[wire.ResolveResponse(commit_ts=7)],
            Replay=[[events(3), lost()], [events(5)]],
        )
        request = requests.replay("n", "a", None, "then")
        items = session.collect(replay.events(session, request))
        assert [event.commit_ts for event in items] == [3, 5]
        assert [request.end.commit_ts for request in session.requests["Replay"]] == [7, 7]


# -- Consistency proofs


def link(number, previous):
    body = b"\x02\x98" + bytes([number])
    event_hash = sha256(previous + sha256(body).digest()).digest()
    return state.Event(commit_ts=number, previous_hash=previous, body=body, hash=event_hash)


def chain(count):
    links, previous = [], bytes(32)
    for number in range(1, count + 1):
        links.append(link(number, previous))
        previous = links[-1].hash
    return links


CHAIN_EVENTS = chain(6)


def at(number):
    """The response that resolves to this commit of the chain."""
    return wire.ResolveResponse(commit_ts=number, chain_hash=CHAIN_EVENTS[number - 1].hash)


def verify_consistency(session, old):
    return session.run(history.verify_consistency(session, old, "n"))


def messages(*links):
    return [state.ReplayResponse(events=[event]) for event in links]


OLD_HEAD = Head(2, CHAIN_EVENTS[1].hash)


class TestVerifyConsistency:
    def test_a_longer_history_is_an_extension(self):
        session = ScriptedSession(Resolve=[at(6)], Replay=[messages(*CHAIN_EVENTS[2:])])
        assert verify_consistency(session, OLD_HEAD).commit_ts == 6
        (request,) = session.requests["Replay"]
        assert (request.start.commit_ts, request.end.commit_ts, request.proof_only) == (3, 6, True)
        assert (request.namespace, request.agent_id) == ("", "")

    def test_unchanged_history_fetches_nothing(self):
        session = ScriptedSession(Resolve=[at(2)], Replay=[])
        assert verify_consistency(session, OLD_HEAD).chain_hash == OLD_HEAD.chain_hash

    def test_resumes_an_interrupted_stream(self):
        session = ScriptedSession(
            Resolve=[at(6)],
            Replay=[[*messages(*CHAIN_EVENTS[2:4]), lost()], messages(*CHAIN_EVENTS[4:])],
        )
        assert verify_consistency(session, OLD_HEAD).commit_ts == 6
        assert session.requests["Replay"][1].start.commit_ts == 5

    @pytest.mark.parametrize(
        ("items", "bad_commit_ts"),
        [
            (messages(CHAIN_EVENTS[2], link(4, b"\x09" * 32)), 4),
            (messages(CHAIN_EVENTS[3]), 3),
            (messages(*CHAIN_EVENTS[2:4]), 5),
            (messages(CHAIN_EVENTS[2], CHAIN_EVENTS[4]), 4),
            ([], 3),
        ],
        ids=["different history", "first missing", "truncated", "gap", "empty"],
    )
    def test_mismatch_names_the_first_bad_commit(self, items, bad_commit_ts):
        session = ScriptedSession(Resolve=[at(6)], Replay=[items])
        with pytest.raises(HistoryRewrittenError) as raised:
            verify_consistency(session, OLD_HEAD)
        assert raised.value.commit_ts == bad_commit_ts

    def test_different_history_before_the_head_is_detected(self):
        session = ScriptedSession(Resolve=[at(6)], Replay=[messages(*CHAIN_EVENTS[2:])])
        with pytest.raises(HistoryRewrittenError) as raised:
            verify_consistency(session, Head(2, b"\x05" * 32))
        assert raised.value.commit_ts == 3

    def test_different_head_at_the_same_commit_is_detected(self):
        session = ScriptedSession(Resolve=[at(2)])
        with pytest.raises(HistoryRewrittenError):
            verify_consistency(session, Head(2, b"\x05" * 32))

    @pytest.mark.parametrize("first", [2, 3])
    def test_a_trimmed_range_at_or_after_the_head_breaks_the_proof(self, first):
        hashes = {"previous_hash": CHAIN_EVENTS[first - 2].hash, "hash": CHAIN_EVENTS[3].hash}
        trimmed = state.Event(commit_ts=4, trimmed_from=first, **hashes)
        session = ScriptedSession(Resolve=[at(6)], Replay=[messages(trimmed, *CHAIN_EVENTS[4:])])
        with pytest.raises(UnverifiableError, match="--witness"):
            verify_consistency(session, OLD_HEAD)

    def test_trimmed_values_leave_the_proof_intact(self):
        latest = at(2)
        latest.has_trimmed = True
        session = ScriptedSession(Resolve=[latest], Replay=[messages(*CHAIN_EVENTS[:2])])
        assert verify_consistency(session, OLD_HEAD).commit_ts == 2

    def test_shorter_history_is_detected(self):
        session = ScriptedSession(Resolve=[at(2)])
        with pytest.raises(HistoryRewrittenError) as raised:
            verify_consistency(session, Head(5, CHAIN_EVENTS[4].hash))
        assert raised.value.commit_ts == 3

    def test_head_from_before_a_restore_reports_the_restore(self):
        saved_head = Head(5, CHAIN_EVENTS[4].hash, cluster_id="before")
        status = StatusResponse(lifecycle="serving", restored_from="before", restored_at=2)
        session = ScriptedSession(Resolve=[at(2)], Status=[status])
        with pytest.raises(HistoryReplacedError, match="restored from commit 2") as raised:
            verify_consistency(session, saved_head)
        assert (raised.value.restored_from, raised.value.at) == ("before", 2)
        session = ScriptedSession(Resolve=[at(6)], Replay=[messages(*CHAIN_EVENTS[2:])])
        assert (
            verify_consistency(session, replace(OLD_HEAD, cluster_id="before")).cluster_id == "now"
        )

    def test_head_that_does_not_match_the_chain_is_detected(self):
        forged = wire.ResolveResponse(commit_ts=6, chain_hash=b"\x01" * 32)
        session = ScriptedSession(Resolve=[forged], Replay=[messages(*CHAIN_EVENTS[2:])])
        with pytest.raises(HistoryRewrittenError) as raised:
            verify_consistency(session, OLD_HEAD)
        assert raised.value.commit_ts == 6


class TestVerify:
    def collect(self, session, address=None):
        request = requests.verify("n", "", 0)
        return session.collect(history.verify(session, request, address))

    def test_each_report_names_its_node(self):
        steps = [wire.VerifyResponse(events=1), wire.VerifyResponse(events=2, finished=True)]
        items = self.collect(ScriptedSession(Verify=[steps]), "127.0.0.1:9")
        assert [(report.events, report.finished, report.address) for report in items] == [
            (1, False, "127.0.0.1:9"),
            (2, True, "127.0.0.1:9"),
        ]
        assert items[-1].ok

    def test_mismatch_is_reported_and_not_raised(self):
        step = wire.VerifyResponse(events=2, bad_commit_ts=3, fault="why", finished=True)
        (report,) = self.collect(ScriptedSession(Verify=[[step]]))
        assert (report.ok, report.bad_commit_ts, report.fault) == (False, 3, "why")
        assert report.to_dict()["ok"] is False

    def test_skips_a_down_node_if_no_address_is_given(self):
        session = ScriptedSession(Verify=[[lost()], [wire.VerifyResponse(finished=True)]])
        (result,) = self.collect(session)
        assert result.ok

    def test_a_named_node_that_is_down_is_an_error(self):
        with pytest.raises(UnavailableError):
            self.collect(ScriptedSession(Verify=[[lost()]]), "127.0.0.1:9")

    def test_stream_that_ends_without_a_result_is_an_error(self):
        with pytest.raises(UnavailableError, match="ended the stream"):
            self.collect(ScriptedSession(Verify=[[wire.VerifyResponse(events=1)]]))

    def test_does_not_switch_nodes_after_a_failure(self):
        session = ScriptedSession(Verify=[[wire.VerifyResponse(events=1), lost()]])
        with pytest.raises(UnavailableError):
            self.collect(session)
