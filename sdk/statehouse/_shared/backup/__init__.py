"""The formats of backups and of the erasure log, and the object stores that hold them.

`statehousectl` writes them, and `statehoused restore` reads them. Every later release must too.
"""
