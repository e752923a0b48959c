"""Monitoring: counters, Prometheus metrics and health probes."""
