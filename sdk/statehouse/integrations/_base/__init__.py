"""What the integrations share: clients, batching, deletion, and lists of items."""
