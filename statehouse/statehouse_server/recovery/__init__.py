"""Offline disaster recovery: restore a backup, or force a new cluster from one member."""
