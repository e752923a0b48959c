"""The version of both distributions."""

__version__ = "0.16.0"
