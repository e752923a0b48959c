"""The version of both distributions."""

__version__ = "0.13.0"
