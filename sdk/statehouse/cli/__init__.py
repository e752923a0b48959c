"""`statehousectl`, the command-line client. It uses only the SDK.

The gRPC client is imported when a command first needs it, so help and usage errors are fast.
"""
