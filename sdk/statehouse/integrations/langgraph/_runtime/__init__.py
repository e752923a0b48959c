"""Knows which task of which run is calling, to record its reads and to fence its writes."""
