"""`statehouse-mcp`: serves an agent's memory over the Model Context Protocol."""
