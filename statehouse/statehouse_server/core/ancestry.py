"""Orders the commits of clusters that were restored from each other.

A restore reuses commit numbers, but raises the epoch. So the pair of epoch and commit_ts identifies
a commit among all descendants of one cluster, and orders it, as it does for fencing tokens.
"""

from statehouse_server.core.model import Ancestor, Origin


def continued(origin: Origin, cluster_id: str, commit_ts: int, epoch: int) -> Origin:
    """Returns the origin of a new cluster that inherits another's commits up to `commit_ts`."""
    ancestors = [ancestor for ancestor in origin.ancestors if ancestor.commit_ts < commit_ts]
    # After point-in-time recovery, the last commit may be one that the cluster itself inherited.
    last, *_ = *origin.ancestors[len(ancestors) :], Ancestor(cluster_id, origin.epoch, commit_ts)
    ancestors.append(Ancestor(last.cluster_id, last.epoch, commit_ts))
    return Origin(epoch, cluster_id, commit_ts, tuple(ancestors))


def first_cluster_id(origin: Origin, cluster_id: str) -> str:
    """Returns the cluster in which the history of this one began."""
    return origin.ancestors[0].cluster_id if origin.ancestors else cluster_id


def epoch_of(origin: Origin, commit_ts: int) -> int:
    """Returns the epoch of the cluster that made a commit."""
    epochs = (ancestor.epoch for ancestor in origin.ancestors if commit_ts <= ancestor.commit_ts)
    return next(epochs, origin.epoch)


def last_inherited(origin: Origin, epoch: int, commit_ts: int) -> int:
    """Returns the last inherited commit that is not after the given one of a related cluster."""
    last = 0
    for ancestor in origin.ancestors:
        if ancestor.epoch < epoch:
            last = ancestor.commit_ts
        elif ancestor.epoch == epoch:
            last = max(last, min(commit_ts, ancestor.commit_ts))
    return last
