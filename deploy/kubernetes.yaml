# A three-node cluster. Create the certificates first, and keep the directory `certs`:
#   statehousectl cert init statehouse-0=statehouse-0.statehouse \
#     statehouse-1=statehouse-1.statehouse statehouse-2=statehouse-2.statehouse
#   for node in 0 1 2; do
#     kubectl create secret generic statehouse-$node --from-file=certs/statehouse-$node; done
#   kubectl create secret generic statehouse-admin --from-file=certs/admin.toml
# Then set your image below, and: kubectl apply -f deploy/kubernetes.yaml
# Agents in the same namespace mount a secret with a user's credentials file, and set
# STATEHOUSE_CREDENTIALS to its path.
apiVersion: v1
kind: Service
metadata: {name: statehouse}
spec:
  clusterIP: None
  # Nodes must resolve each other before they become ready.
  publishNotReadyAddresses: true
  selector: {app: statehouse}
  ports: [{name: clients, port: 50051}, {name: peers, port: 51051}, {name: metrics, port: 9464}]
---
# Defense in depth: peers use mutual TLS, but only other nodes need to reach the peer port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: statehouse}
spec:
  podSelector: {matchLabels: {app: statehouse}}
  ingress:
    - {from: [{podSelector: {matchLabels: {app: statehouse}}}]}
    - {ports: [{port: 50051}, {port: 9464}]}
---
# Keeps quorum during a drain: evicts one node at a time, and waits while another is down.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: statehouse}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: statehouse}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: statehouse}
spec:
  serviceName: statehouse
  replicas: 3
  # Bootstrapping the cluster needs all three nodes running at once.
  podManagementPolicy: Parallel
  # Gives each node time to catch up before a rolling upgrade restarts the next.
  minReadySeconds: 15
  selector: {matchLabels: {app: statehouse}}
  template:
    metadata: {labels: {app: statehouse}}
    spec:
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app: statehouse}}
      containers:
        - name: statehoused
          image: statehouse
          env:
            - {name: STATEHOUSE_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: STATEHOUSE_ADVERTISE, value: "$(STATEHOUSE_NAME).statehouse:50051"}
            - name: STATEHOUSE_PEERS
              value: "statehouse-0=statehouse-0.statehouse:51051,\
                statehouse-1=statehouse-1.statehouse:51051,\
                statehouse-2=statehouse-2.statehouse:51051"
            - {name: STATEHOUSE_HTTP_LISTEN, value: "0.0.0.0:9464"}
            - {name: STATEHOUSE_CERTS_DIR, value: "/etc/statehouse/$(STATEHOUSE_NAME)"}
            # For `kubectl exec`.
            - {name: STATEHOUSE_CREDENTIALS, value: /etc/statehouse/admin.toml}
          # No livenessProbe: a node exits by itself on a fatal error, and one that is waiting
          # for a quorum must keep running until the others are back.
          readinessProbe: {httpGet: {path: /readyz, port: 9464, scheme: HTTPS}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /var/lib/statehouse}
            - {name: certs, mountPath: /etc/statehouse, readOnly: true}
      volumes:
        - name: certs
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: statehouse-0
                  items:
                    - {key: ca.crt, path: statehouse-0/ca.crt}
                    - {key: node.crt, path: statehouse-0/node.crt}
                    - {key: node.key, path: statehouse-0/node.key}
              - secret:
                  name: statehouse-1
                  items:
                    - {key: ca.crt, path: statehouse-1/ca.crt}
                    - {key: node.crt, path: statehouse-1/node.crt}
                    - {key: node.key, path: statehouse-1/node.key}
              - secret:
                  name: statehouse-2
                  items:
                    - {key: ca.crt, path: statehouse-2/ca.crt}
                    - {key: node.crt, path: statehouse-2/node.crt}
                    - {key: node.key, path: statehouse-2/node.key}
              - secret: {name: statehouse-admin}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}}
