"""Conversion between statehouse.v2 messages and the core's types. No I/O."""
