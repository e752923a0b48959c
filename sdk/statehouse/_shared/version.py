"""The version of both distributions."""

__version__ = "0.9.0"
