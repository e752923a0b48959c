"""Serves the memory of an agent over the Model Context Protocol: the program `statehouse-mcp`."""
