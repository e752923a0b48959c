"""Unit tests of the pure Raft rules."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from statehouse_cluster.raft import rules
from statehouse_cluster.raft.rules import AppendMatch, PreVote, VoteTally


class Terms:
    """A log that stores only the terms of its entries, starting at `first_index`."""

    def __init__(self, *terms, first_index=0):
        self.terms = terms
        self.first_index = first_index

    @property
    def last_index(self):
        return self.first_index + len(self.terms) - 1

    def term_at(self, index):
        return self.terms[index - self.first_index]


def entries(start, *terms):
    return [(b"x", index, term) for index, term in enumerate(terms, start)]


LOG = Terms(0, 1, 1, 2, 2)
"""Entries 0 to 4."""


@pytest.mark.parametrize(
    ("previous", "term", "sent", "expected"),
    [
        (4, 2, [], AppendMatch(4, 0)),
        (4, 2, entries(5, 3), AppendMatch(4, 0)),
        (2, 1, entries(3, 2, 2), AppendMatch(4, 2)),
        (2, 1, entries(3, 2), AppendMatch(3, 1)),
        (2, 1, [], AppendMatch(2, 0)),
        (2, 1, entries(3, 2, 2, 3), AppendMatch(4, 2)),
        (2, 1, entries(3, 2, 3, 3), AppendMatch(3, 1)),
        (2, 1, entries(3, 3), AppendMatch(2, 0)),
    ],
    ids=[
        "a heartbeat at the end",
        "a new entry",
        "all entries known",
        "an old message that ends early",
        "an old heartbeat",
        "the last one is new",
        "a conflict in the middle",
        "a conflict at the start",
    ],
)
def test_known_entries_are_skipped(previous, term, sent, expected):
    assert rules.match_append(LOG, previous, term, sent) == expected


@pytest.mark.parametrize(
    ("previous", "term"), [(5, 2), (9, 3), (4, 3), (None, None)], ids=["gap", "far", "term", "none"]
)
def test_failed_consistency_check_verifies_nothing(previous, term):
    assert rules.match_append(LOG, previous, term, []).verified is None


COMPACTED = Terms(2, 2, 3, first_index=10)
"""Entries 10 to 12. Everything up to 10 is committed."""


@pytest.mark.parametrize(
    ("previous", "sent", "expected"),
    [
        (5, [], AppendMatch(5, 0)),
        (5, entries(6, 1, 1), AppendMatch(7, 2)),
        (5, entries(6, 1, 1, 1, 2, 2), AppendMatch(10, 5)),
        (5, entries(6, 1, 1, 1, 2, 2, 2), AppendMatch(11, 6)),
        (9, entries(10, 2, 2, 3, 4), AppendMatch(12, 3)),
        (9, entries(10, 2, 4), AppendMatch(10, 1)),
    ],
)
def test_compacted_entries_need_no_comparison(previous, sent, expected):
    assert rules.match_append(COMPACTED, previous, 1, sent) == expected


terms = st.lists(st.integers(1, 4), max_size=8).map(sorted)


@given(terms, terms, st.integers(0, 8), st.integers(0, 8))
def test_match_append_agrees_with_the_paper(ours, theirs, previous, count):
    """Compare with the rule of paper §5.3: keep what matches, replace from the first conflict."""
    log, leader = Terms(0, *ours), Terms(0, *theirs)
    previous = min(previous, leader.last_index)
    sent = [
        (b"x", index, leader.term_at(index))
        for index in range(previous + 1, min(previous + count, leader.last_index) + 1)
    ]
    match = rules.match_append(log, previous, leader.term_at(previous), sent)
    is_consistent = previous <= log.last_index and log.term_at(previous) == leader.term_at(previous)
    assert (match.verified is not None) == is_consistent
    if not is_consistent:
        return
    new_entries = sent[match.known_count :]
    assert match.verified == previous + match.known_count
    for _, index, term in sent[: match.known_count]:
        assert log.term_at(index) == term
    if new_entries:
        _, index, term = new_entries[0]
        assert index > log.last_index or log.term_at(index) != term


def test_commit_index_is_capped_at_the_last_verified_entry():
    assert rules.cap_commit(9, 4) == 4
    assert rules.cap_commit(3, 4) == 3


@pytest.mark.parametrize(
    ("next_index", "commit", "hint"),
    [(5, 0, 5), (4, 0, 3), (3, 0, 3), (2, 0, 1), (4, 3, 4), (9, 0, 9)],
    ids=[
        "the end",
        "whole term",
        "first of a term",
        "earlier term",
        "stops at the commit index",
        "past the end",
    ],
)
def test_the_hint_skips_a_conflicting_term(next_index, commit, hint):
    assert rules.conflict_hint(LOG, next_index, commit) == hint


def test_hint_never_points_at_a_compacted_entry():
    assert rules.conflict_hint(Terms(3, 3, 3, first_index=7), 9, 0) == 8
    assert rules.conflict_hint(Terms(3, first_index=7), 8, 7) == 8


@pytest.mark.parametrize(
    ("hint", "match", "expected"),
    [(5, 3, 5), (2, 3, 4), (30, 3, 10), (0, 3, 4), (0, 0, 1)],
)
def test_hint_is_clamped_between_match_index_and_log_end(hint, match, expected):
    assert rules.clamp_hint(hint, match, 9) == expected


def test_acknowledgement_is_valid_only_in_its_own_term():
    assert rules.is_valid_ack(4, 4, is_leader=True, from_follower=True)
    assert not rules.is_valid_ack(3, 4, is_leader=True, from_follower=True)
    assert not rules.is_valid_ack(4, 4, is_leader=False, from_follower=True)
    assert not rules.is_valid_ack(4, 4, is_leader=True, from_follower=False)


def test_voter_counts_once_per_term():
    tally = VoteTally()
    assert tally.record(2, 2, "b", is_member=True)
    assert not tally.record(2, 2, "b", is_member=True)
    assert tally.record(2, 2, "c", is_member=True)
    assert tally.record(3, 3, "b", is_member=True)


def test_vote_from_another_term_or_a_non_member_is_ignored():
    tally = VoteTally()
    assert not tally.record(1, 2, "b", is_member=True)
    assert not tally.record(2, 2, "b", is_member=False)
    assert tally.record(2, 2, "b", is_member=True)


FIVE_VOTERS = frozenset("abcde")


def prevote_for(term):
    prevote = PreVote()
    assert prevote.should_request(term, now=0.0, retry_s=0.1)
    return prevote


def test_prevote_needs_a_quorum_including_the_candidate():
    prevote = prevote_for(7)
    prevote.grant(7, "b")
    assert not prevote.has_quorum(7, FIVE_VOTERS, "a")
    prevote.grant(7, "c")
    assert prevote.has_quorum(7, FIVE_VOTERS, "a")


def test_a_prevote_counts_once_and_only_for_the_requested_term():
    prevote = prevote_for(7)
    for term, voter in [(7, "b"), (7, "b"), (6, "c"), (8, "d"), (7, "a"), (7, "unknown")]:
        prevote.grant(term, voter)
    assert not prevote.has_quorum(7, FIVE_VOTERS, "a")


def test_new_term_discards_earlier_prevotes():
    prevote = prevote_for(7)
    prevote.grant(7, "b")
    prevote.grant(7, "c")
    assert not prevote.has_quorum(8, FIVE_VOTERS, "a")
    assert prevote.should_request(8, now=0.0, retry_s=0.1)
    assert not prevote.has_quorum(8, FIVE_VOTERS, "a")


def test_single_voter_wins_prevote_and_non_member_does_not():
    assert PreVote().has_quorum(1, frozenset("a"), "a")
    assert not PreVote().has_quorum(1, frozenset("b"), "a")
    assert not PreVote().has_quorum(1, frozenset(), "a")


def test_prevote_is_retried_after_the_interval():
    prevote = prevote_for(7)
    assert not prevote.should_request(7, now=0.05, retry_s=0.1)
    assert prevote.should_request(7, now=0.11, retry_s=0.1)
    prevote.reset()
    assert prevote.should_request(7, now=0.11, retry_s=0.1)


def test_a_log_is_compared_by_term_then_by_length():
    assert rules.is_up_to_date((3, 1), (2, 9))
    assert rules.is_up_to_date((2, 9), (2, 9))
    assert not rules.is_up_to_date((2, 8), (2, 9))


@pytest.mark.parametrize(
    ("message", "is_valid"),
    [
        ({"type": "request_vote", "x_term": 9, "term": 9}, True),
        ({"type": "append_entries", "x_term": 5, "term": 5, "entries": entries(3, 4, 5)}, True),
        ({"type": "append_entries", "x_term": 5, "term": 5, "entries": entries(3, 4, 6)}, False),
        ({"type": "x_snap_offer", "x_term": 5, "term": 5, "snap_term": 5}, True),
        ({"type": "x_snap_offer", "x_term": 5, "term": 5, "snap_term": 6}, False),
    ],
)
def test_a_leader_has_no_entries_of_later_terms(message, is_valid):
    assert (rules.message_error(message) == "") is is_valid


def test_highest_term_considers_every_term_field():
    assert rules.highest_term({"x_term": 7}) == 7
    assert rules.highest_term({"x_term": 7, "term": 9}) == 9
    assert rules.highest_term({"x_term": 7, "next": 8}) == 8
