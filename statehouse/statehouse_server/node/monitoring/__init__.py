"""Shows a node to monitoring: counts, metrics, and the HTTP port of probes and Prometheus."""
