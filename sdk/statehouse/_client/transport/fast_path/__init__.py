"""Carries the exchange over a TCP connection without gRPC. See `statehouse_proto.fast_path`."""
