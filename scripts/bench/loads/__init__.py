"""The loads that run in client processes; see workers.py."""
