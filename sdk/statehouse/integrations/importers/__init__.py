"""Copies what frameworks have kept elsewhere into Statehouse: the program `statehouse-import`."""
