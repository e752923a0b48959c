"""What the client, the CLI and the server have in common. It imports nothing else of the client.

This is the only package of the client that the server imports: the version, the formats of backups
and certificates, and small utilities.
"""
