"""Decodes what the framework integrations store into `Conversation`s.

Stored data is untrusted. Nothing here imports a framework, or imports or calls anything that the
data names. A value that cannot be decoded becomes a `Placeholder`.
"""
