"""Defines the client for asyncio."""
