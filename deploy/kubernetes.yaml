# A three-node cluster. docs/operations.md#kubernetes creates the secrets and the ConfigMap that it
# needs, and covers backups, lost volumes and restores. Set your image and volume size below.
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
# One address for clients and port-forwards. It leads only to nodes that are ready.
apiVersion: v1
kind: Service
metadata: {name: statehouse-client}
spec:
  selector: {app: statehouse}
  ports: [{name: clients, port: 50051}]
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
      automountServiceAccountToken: false
      # Kubernetes would add STATEHOUSE_* variables for the Services, which look like settings.
      enableServiceLinks: false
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
          # STATEHOUSE_PEERS to bootstrap the cluster, and STATEHOUSE_JOIN from then on. It is not
          # part of this file, so that applying the file again never allows a second bootstrap.
          envFrom: [{configMapRef: {name: statehouse}}]
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: STATEHOUSE_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - name: STATEHOUSE_ADVERTISE
              value: "$(STATEHOUSE_NAME).statehouse.$(NAMESPACE).svc.cluster.local:50051"
            - {name: STATEHOUSE_HTTP_LISTEN, value: "0.0.0.0:9464"}
            - {name: STATEHOUSE_CERTS_DIR, value: "/etc/statehouse/$(STATEHOUSE_NAME)"}
          # No CPU limit: a throttled leader misses heartbeats.
          resources: {requests: {cpu: 500m, memory: 1Gi}}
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
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}}
