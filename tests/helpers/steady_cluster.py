"""A cluster whose leader survives a stall of the machine, for tests that disturb no node."""

from unittest.mock import patch

from statehouse.testing import LocalCluster, processes

from tests.helpers import members

_LONGEST_ELECTION_TIMEOUT = ("--election-timeout", "60")


class SteadyCluster(LocalCluster):
    """Has three nodes, of which n2 leads.

    The first election would take as long as the timeout. So n1 first runs with the default one,
    wins, hands over, and is then restarted like the others.
    """

    _has_had_leader = False

    def start(self, **options):
        super().start(**options)
        with self.client() as client:
            members.transfer_leadership(client, "n2")
        self._has_had_leader = True
        self.restart(1)

    def spawn(self, number):
        flags = _LONGEST_ELECTION_TIMEOUT if number > 1 or self._has_had_leader else ()
        with patch.object(processes, "DAEMON", (*processes.DAEMON, *flags)):
            return super().spawn(number)
