"""The calls of the HTTP API, one module per area.

These modules import no framework until a call needs it, so the OpenAPI document is always complete.
"""
