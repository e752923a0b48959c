"""Storage backends for agent frameworks, one module per framework."""
