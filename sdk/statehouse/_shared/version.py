"""The version of both distributions."""

__version__ = "0.18.0"
