"""The transport for embedded mode: a Unix socket to the node of a data directory."""
