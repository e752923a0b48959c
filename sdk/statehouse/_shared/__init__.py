"""What the client and the node have in common. It imports nothing else of the client.

This is the only package of the client that the server imports.

replicated    rules that decide the results of log entries; a change needs a feature level
selection     what node and client must judge alike when they filter, order and search
backup        the formats of backups and of the erasure log, and where they are stored

The modules beside them serve both programs: the version, certificates, and the command line.
"""
