"""Protobuf messages and gRPC services. scripts/tools/generate_proto.py writes the `*_pb2` files."""
