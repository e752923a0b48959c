"""Storage backends for agent frameworks, one package per framework."""
