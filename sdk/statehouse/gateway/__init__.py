"""The HTTP gateway, `statehousectl serve`: a stateless JSON API on top of the SDK."""
