"""The web console for browsing agents' state and history. `statehousectl console` starts it."""
