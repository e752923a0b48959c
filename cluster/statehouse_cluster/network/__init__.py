"""The peer transport: TCP connections, mutual TLS, the handshake and the wire format."""
