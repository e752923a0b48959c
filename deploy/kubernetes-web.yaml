# The HTTP gateway and the web console. docs/operations/kubernetes.md creates their two secrets.
# They store nothing and have no credentials: each request acts with its own token. /v1/health fails
# while the cluster is down, so it must not be a liveness probe. The console's needs no leader.
apiVersion: v1
kind: Service
metadata: {name: statehouse-gateway}
spec:
  selector: {app: statehouse-gateway}
  ports: [{name: https, port: 8600}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: statehouse-gateway}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: statehouse-gateway}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: statehouse-gateway}
spec:
  replicas: 2
  selector: {matchLabels: {app: statehouse-gateway}}
  template:
    metadata: {labels: {app: statehouse-gateway, tier: statehouse-web}}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: statehouse-gateway}}
      containers:
        - name: gateway
          image: statehouse:0.18.0
          command:
            - statehousectl
            - serve
            - --listen=0.0.0.0:8600
            - --tls-cert=/etc/statehouse/tls.crt
            - --tls-key=/etc/statehouse/tls.key
            - --metrics-listen=0.0.0.0:9465
            - --access-log
          ports: [{name: https, containerPort: 8600}, {name: metrics, containerPort: 9465}]
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: DOMAIN, value: "statehouse.$(NAMESPACE).svc.cluster.local"}
            - name: STATEHOUSE_URL
              value: "statehouse-0.$(DOMAIN):50051,statehouse-1.$(DOMAIN):50051,statehouse-2.$(DOMAIN):50051"
            - {name: STATEHOUSE_CA, value: /etc/statehouse/ca.crt}
            - {name: STATEHOUSE_CREDENTIALS, value: ""}
          resources: {requests: {cpu: 250m, memory: 1Gi}}
          readinessProbe:
            httpGet: {path: /v1/health, port: https, scheme: HTTPS}
            timeoutSeconds: 10
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: certs, mountPath: /etc/statehouse, readOnly: true}]
      volumes:
        - name: certs
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: statehouse-ca, items: [{key: ca.crt, path: ca.crt}]}
              - secret:
                  name: statehouse-web-tls
                  items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
---
apiVersion: v1
kind: Service
metadata: {name: statehouse-console}
spec:
  selector: {app: statehouse-console}
  # A trace lives in the memory of one replica. An Ingress needs its own session affinity.
  sessionAffinity: ClientIP
  ports: [{name: https, port: 8601}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: statehouse-console}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: statehouse-console}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: statehouse-console}
spec:
  replicas: 2
  selector: {matchLabels: {app: statehouse-console}}
  template:
    metadata: {labels: {app: statehouse-console, tier: statehouse-web}}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: statehouse-console}}
      containers:
        - name: console
          image: statehouse:0.18.0
          command:
            - statehousectl
            - console
            - --listen=0.0.0.0:8601
            - --tls-cert=/etc/statehouse/tls.crt
            - --tls-key=/etc/statehouse/tls.key
            - --metrics-listen=0.0.0.0:9465
            - --access-log
          ports: [{name: https, containerPort: 8601}, {name: metrics, containerPort: 9465}]
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: DOMAIN, value: "statehouse.$(NAMESPACE).svc.cluster.local"}
            - name: STATEHOUSE_URL
              value: "statehouse-0.$(DOMAIN):50051,statehouse-1.$(DOMAIN):50051,statehouse-2.$(DOMAIN):50051"
            - {name: STATEHOUSE_CA, value: /etc/statehouse/ca.crt}
            - {name: STATEHOUSE_CREDENTIALS, value: ""}
          resources: {requests: {cpu: 250m, memory: 512Mi}}
          readinessProbe:
            httpGet: {path: /v1/health, port: https, scheme: HTTPS}
            timeoutSeconds: 10
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: certs, mountPath: /etc/statehouse, readOnly: true}]
      volumes:
        - name: certs
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: statehouse-ca, items: [{key: ca.crt, path: ca.crt}]}
              - secret:
                  name: statehouse-web-tls
                  items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
