"""gRPC server reflection, by which a tool such as grpcurl works without the protocol files.

Its packages are optional, because pip would upgrade an application's grpcio and protobuf for them.
"""

from collections.abc import Iterable

import grpc
from google.protobuf.runtime_version import VersionError

from statehouse_server.logs import Log

_log = Log("rpc")


def enable_if_installed(server: grpc.aio.Server, services: Iterable[str]) -> None:
    """Describe `services` and the health service to any caller."""
    try:
        # Importing it registers the description of the health service.
        from grpc_health.v1 import health
        from grpc_reflection.v1alpha import reflection
    except (ImportError, RuntimeError, VersionError) as error:
        # The last two mean that a package is newer than the installed grpcio or protobuf.
        _log.info(
            "gRPC reflection is off; it needs grpcio-reflection and grpcio-health-checking",
            reason=str(error),
        )
        return
    names = (*services, health.SERVICE_NAME, reflection.SERVICE_NAME)
    reflection.enable_server_reflection(names, server)
