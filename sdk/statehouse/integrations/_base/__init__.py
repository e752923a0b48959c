"""What the integrations share: clients, fences, deletion, and lists of items."""
