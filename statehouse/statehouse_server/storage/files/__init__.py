"""The files of a store: directory layout, opening, checks and point-in-time recovery."""
