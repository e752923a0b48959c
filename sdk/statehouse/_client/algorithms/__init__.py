"""What the client computes by itself. Nothing here calls a node."""
