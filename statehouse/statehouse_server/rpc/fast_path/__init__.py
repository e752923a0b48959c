"""Serves `Exchange` streams over plain TCP connections. See `statehouse_proto.fast_path`."""
