# Lets the Prometheus Operator scrape the nodes, gateways and consoles.
# docs/operations/kubernetes.md creates the secret.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: statehouse}
spec:
  selector: {matchLabels: {app: statehouse}}
  podMetricsEndpoints:
    - port: metrics
      scheme: https
      authorization: {credentials: {name: statehouse-metrics, key: prometheus.token}}
      tlsConfig:
        ca: {secret: {name: statehouse-metrics, key: ca.crt}}
        # Prometheus dials the pod's IP address. Every node's certificate includes this name.
        serverName: localhost
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: statehouse-web}
spec:
  selector: {matchLabels: {tier: statehouse-web}}
  podMetricsEndpoints: [{port: metrics}]
