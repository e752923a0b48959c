"""How the integrations lay out their data in keys. Imports no framework and does no I/O.

The integrations and the conversation decoders both reassemble stored values with these modules.
"""
