"""Leaves pytest's timeout as the only limit of calls to nodes that no test disturbs."""

from tests.helpers.steady_cluster import SteadyCluster
from tests.helpers.waiting import TIMEOUT_S


def lift_client_timeout(request, monkeypatch):
    """Replace the default timeout of new clients, if the test uses a shared node or cluster."""
    fixtures = request.fixturenames
    cluster = request.getfixturevalue("cluster") if "cluster" in fixtures else None
    if "statehouse_server" in fixtures or isinstance(cluster, SteadyCluster):
        monkeypatch.setenv("STATEHOUSE_TIMEOUT", str(TIMEOUT_S))
