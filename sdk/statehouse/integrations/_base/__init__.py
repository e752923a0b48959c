"""What the integrations share: clients, batching, deletion, large values and listings."""
