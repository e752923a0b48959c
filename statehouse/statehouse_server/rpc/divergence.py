"""Detects when this node's history differs from the one its cluster agreed on."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

from statehouse_cluster.interfaces import MemberStatus
from statehouse_proto.services import CLUSTER_SERVICE, HISTORY_SERVICE, methods
from statehouse_proto.v2 import cluster_pb2, common_pb2, history_pb2

from statehouse_server.core.errors import RequestError
from statehouse_server.logs import Log
from statehouse_server.rpc.backend import Backend, StateView
from statehouse_server.rpc.channels import Channels
from statehouse_server.status import Phase

_log = Log("divergence")

INCONCLUSIVE_ROUNDS_MAX = 3
"""The node stops after this many consecutive inconclusive rounds."""

_TIMEOUT_S = 2.0
_RETRY_S = 1.0
"""Pause after an inconclusive round."""

_STATUS = methods(CLUSTER_SERVICE)["Status"]
_RESOLVE = methods(HISTORY_SERVICE)["Resolve"]


@dataclass(frozen=True, slots=True)
class PeerChain:
    """A peer's chain hash and this node's, at the last commit that both have."""

    name: str
    address: str
    commit_ts: int
    theirs: bytes
    own: bytes

    @property
    def agrees(self) -> bool:
        return self.theirs == self.own


class Verdict(Enum):
    """The result of one round."""

    CONSISTENT = "consistent"
    """Every peer that responded agrees."""
    CONFIRMED = "confirmed"
    """A peer differs, but a quorum has this node's history."""
    INCONCLUSIVE = "inconclusive"
    """A peer differs, and the peers that did not respond could still confirm this node."""
    DIVERGED = "diverged"
    """A peer differs, and no quorum can have this node's history."""


def evaluate(voters: int, peers: Sequence[PeerChain]) -> Verdict:
    """Evaluate the peers' responses. `voters` counts all voters, including this node.

    A peer counts as agreeing only if it has reached the last commit at which another one differs.
    """
    differing = [peer for peer in peers if not peer.agrees]
    if not differing:
        return Verdict.CONSISTENT
    last_differing_ts = max(peer.commit_ts for peer in differing)
    agreeing_count = sum(peer.agrees and peer.commit_ts >= last_differing_ts for peer in peers)
    undecided_count = voters - 1 - len(differing) - agreeing_count
    quorum = voters // 2 + 1
    if 1 + agreeing_count >= quorum:
        return Verdict.CONFIRMED
    return (
        Verdict.INCONCLUSIVE if 1 + agreeing_count + undecided_count >= quorum else Verdict.DIVERGED
    )


class HistoryDivergedError(Exception):
    """This node's history is not the one its cluster agreed on."""


def divergence_of(name: str, voters: int, peers: Sequence[PeerChain]) -> HistoryDivergedError:
    """The error with which the node `name` stops."""
    differing = sorted((peer for peer in peers if not peer.agrees), key=lambda peer: peer.commit_ts)
    first = differing[0]
    others = ", ".join(f"{peer.name} at {peer.address}" for peer in differing)
    verb = "differs" if len(differing) == 1 else "differ"
    return HistoryDivergedError(
        f"at commit_ts {first.commit_ts} the history of {name} has the hash {first.own.hex()}, "
        f"that of {first.name} has {first.theirs.hex()}; {others} {verb}, and no quorum "
        f"of the {voters} members confirms {name}. Run `statehousectl verify` against the other "
        f"members; if they pass, replace this one: remove {name} from the cluster and add a "
        "node with a new name and an empty directory"
    )


class DivergenceCheck:
    """Compares this node with the other voters every `interval_s` seconds."""

    def __init__(self, backend: Backend, channels: Channels, interval_s: float) -> None:
        self._backend = backend
        self._channels = channels
        self._interval_s = interval_s
        self._inconclusive_rounds = 0
        self._differing: frozenset[str] = frozenset()

    async def run(self) -> None:
        """Run rounds until cancelled."""
        while True:
            conclusive = await self.round()
            await asyncio.sleep(self._interval_s if conclusive else min(self._interval_s, _RETRY_S))

    async def round(self) -> bool:
        """Compare with all other voters once, and stop the node if it has diverged.

        Returns whether a quorum responded and the result was conclusive.
        """
        status = self._backend.status()
        voters = [member for member in status.members if member.voter]
        others = [member for member in voters if member.name != status.name]
        if status.phase is not Phase.SERVING or len(others) == len(voters):
            return False
        peers = await self._query_all(others, status.cluster_id)
        self._log_changes(peers)
        verdict = evaluate(len(voters), peers)
        self._inconclusive_rounds = (
            self._inconclusive_rounds + 1 if verdict is Verdict.INCONCLUSIVE else 0
        )
        if verdict is Verdict.DIVERGED:
            # After inconclusive rounds the node stops too, but its history may be the right one.
            commit_ts = min(peer.commit_ts for peer in peers if not peer.agrees)
            await self._backend.record_divergence(commit_ts)
        if verdict is Verdict.DIVERGED or self._inconclusive_rounds >= INCONCLUSIVE_ROUNDS_MAX:
            self._backend.fail(divergence_of(status.name, len(voters), peers))
        is_conclusive = verdict is not Verdict.INCONCLUSIVE and 1 + len(peers) > len(voters) // 2
        if is_conclusive and verdict is not Verdict.DIVERGED:
            self._backend.counts.confirm_history()
            await self._backend.record_divergence(0)
        return is_conclusive

    async def _query_all(self, others: list[MemberStatus], cluster_id: str) -> list[PeerChain]:
        try:
            view = await self._backend.view(stale=True)
        except RequestError:
            return []
        try:
            requests = [self._query(member, cluster_id, view) for member in others]
            return [peer for peer in await asyncio.gather(*requests) if peer is not None]
        finally:
            view.close()

    async def _query(
        self, member: MemberStatus, cluster_id: str, view: StateView
    ) -> PeerChain | None:
        """Fetch a member's chain hash. None if it is down, or another node has its address."""
        address = member.member.client_address
        if not address:
            return None
        try:
            status: cluster_pb2.StatusResponse = await self._channels.unary(
                member, _STATUS, cluster_pb2.StatusRequest(), timeout_s=_TIMEOUT_S
            )
            if (status.name, status.cluster_id) != (member.name, cluster_id):
                return None
            commit_ts, chain_hash = status.commit_ts, status.chain_head
            if commit_ts > view.commit_ts:
                resolved = await self._resolve(member, view.commit_ts)
                commit_ts = resolved.hash_of or resolved.commit_ts
                chain_hash = resolved.chain_hash
                if commit_ts > view.commit_ts:
                    return None  # Trimmed on the peer.
        except RequestError:
            return None
        if view.hashed_commit(commit_ts) != commit_ts:
            return None  # Trimmed on this node.
        return PeerChain(member.name, address, commit_ts, chain_hash, view.chain_hash_at(commit_ts))

    async def _resolve(self, member: MemberStatus, commit_ts: int) -> history_pb2.ResolveResponse:
        request = history_pb2.ResolveRequest(
            at=common_pb2.Point(commit_ts=commit_ts), consistency=common_pb2.CONSISTENCY_STALE
        )
        response: history_pb2.ResolveResponse = await self._channels.unary(
            member, _RESOLVE, request, timeout_s=_TIMEOUT_S
        )
        return response

    def _log_changes(self, peers: list[PeerChain]) -> None:
        """Log each peer that has newly diverged."""
        differing = [peer for peer in peers if not peer.agrees]
        for peer in differing:
            if peer.name not in self._differing:
                _log.warning(
                    "A member's history has diverged",
                    member=peer.name,
                    address=peer.address,
                    commit_ts=peer.commit_ts,
                    theirs=peer.theirs.hex(),
                    own=peer.own.hex(),
                )
        self._differing = frozenset(peer.name for peer in differing)
