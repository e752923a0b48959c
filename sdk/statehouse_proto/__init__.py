"""Protobuf messages and gRPC services. scripts/generate_proto.py writes the `*_pb2` files."""
