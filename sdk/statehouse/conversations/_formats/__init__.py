"""The message formats of model providers and libraries."""
