"""The guards that all importers share, so that a repeat undoes nothing in Statehouse."""
