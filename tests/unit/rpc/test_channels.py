"""Calls between nodes survive certificate rotation."""

import grpc
from statehouse_cluster.interfaces import Member, MemberStatus
from statehouse_proto.services import CLUSTER_SERVICE, methods
from statehouse_proto.v2 import cluster_pb2
from statehouse_server.rpc.backpressure import sockets
from statehouse_server.rpc.channels import Channels, server_credentials

from tests.helpers.certificates import CertificateAuthority
from tests.helpers.served_node import run

STATUS = methods(CLUSTER_SERVICE)["Status"]


def test_new_ca_is_trusted_without_a_restart(tmp_path):
    cas = [CertificateAuthority(tmp_path / name) for name in ("old", "new")]
    issued = [(ca.pair.certificate, ca.make("node/n1")) for ca in cas]
    pems = [(ca, pair.certificate, pair.key) for ca, pair in issued]
    current_pem, clients = pems[0], []

    async def status(_, context):
        clients.append(context.peer())
        return cluster_pb2.StatusResponse(name="n1", node_uuid="u1").SerializeToString()

    async def scenario():
        nonlocal current_pem
        server, channels = grpc.aio.server(), Channels(lambda: current_pem)
        handlers = {"Status": grpc.unary_unary_rpc_method_handler(status)}
        service = grpc.method_handlers_generic_handler(CLUSTER_SERVICE, handlers)
        server.add_generic_rpc_handlers((service,))
        port = server.add_secure_port("127.0.0.1:0", server_credentials(lambda: current_pem))
        await server.start()
        member = MemberStatus(Member("n1", "u1", "", f"127.0.0.1:{port}"), True, True, 0)
        try:
            for pem in pems:
                current_pem = pem
                request = cluster_pb2.StatusRequest()
                response = await channels.unary(member, STATUS, request, timeout_s=20)
                assert response.name == "n1"
                sockets.disconnect(port, clients[-1])
        finally:
            await channels.close()
            await server.stop(0)

    run(scenario)
