"""The v1 protocol, kept for compatibility with the published v1 client."""
