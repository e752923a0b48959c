"""Names, checks, migrates and opens the files of a store."""
