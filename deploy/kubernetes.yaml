# A three-node cluster. docs/operations/kubernetes.md creates its secrets, initializes it, and covers
# backups, upgrades, lost volumes and restores. Set your image and volume size below.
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
    - {ports: [{port: 50051}, {port: 52051}, {port: 9464}]}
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
  # The guide's `start_alone` changes these two lines, to place the pod that has the data first.
  replicas: 3
  ordinals: {start: 0}
  # No pod is ready by itself, so none may wait for another.
  podManagementPolicy: Parallel
  # A rolling update would stop a pod while another is down, whatever the disruption budget says.
  # The guide's upgrade procedure deletes each pod once `cluster can-stop` allows it.
  updateStrategy: {type: OnDelete}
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
      # Three zones survive the loss of one. If you have three, DoNotSchedule enforces this.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: statehouse}}
      containers:
        - name: statehoused
          image: statehouse:0.18.0
          ports:
            - {name: clients, containerPort: 50051}
            - {name: fast-path, containerPort: 52051}
            - {name: peers, containerPort: 51051}
            - {name: metrics, containerPort: 9464}
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: DOMAIN, value: "statehouse.$(NAMESPACE).svc.cluster.local"}
            - {name: STATEHOUSE_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: STATEHOUSE_ADVERTISE, value: "$(STATEHOUSE_NAME).$(DOMAIN):50051"}
            # Only addresses: pods with empty volumes never form a cluster by themselves.
            - name: STATEHOUSE_PEERS
              value: >-
                statehouse-0=statehouse-0.$(DOMAIN):51051,
                statehouse-1=statehouse-1.$(DOMAIN):51051,
                statehouse-2=statehouse-2.$(DOMAIN):51051
            - {name: STATEHOUSE_CLIENT_AUTH, value: both}
            - {name: STATEHOUSE_HTTP_LISTEN, value: "0.0.0.0:9464"}
            - {name: STATEHOUSE_CERTS_DIR, value: "/etc/statehouse/$(STATEHOUSE_NAME)"}
          # No CPU limit: a throttled leader misses heartbeats.
          resources: {requests: {cpu: 500m, memory: 1Gi}}
          # No livenessProbe: a node exits by itself on a fatal error, and one that is waiting
          # for a quorum must keep running until the others are back.
          readinessProbe: {httpGet: {path: /readyz, port: metrics, scheme: HTTPS}}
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
                    - {key: first-admin, path: statehouse-0/first-admin}
              - secret:
                  name: statehouse-1
                  items:
                    - {key: ca.crt, path: statehouse-1/ca.crt}
                    - {key: node.crt, path: statehouse-1/node.crt}
                    - {key: node.key, path: statehouse-1/node.key}
                    - {key: first-admin, path: statehouse-1/first-admin}
              - secret:
                  name: statehouse-2
                  items:
                    - {key: ca.crt, path: statehouse-2/ca.crt}
                    - {key: node.crt, path: statehouse-2/node.crt}
                    - {key: node.key, path: statehouse-2/node.key}
                    - {key: first-admin, path: statehouse-2/first-admin}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}}
