# Keeps the erasure log current between backups. It uses the secrets of kubernetes-backup.yaml.
apiVersion: apps/v1
kind: Deployment
metadata: {name: statehouse-erasures}
spec:
  replicas: 1
  selector: {matchLabels: {app: statehouse-erasures}}
  template:
    metadata: {labels: {app: statehouse-erasures}}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # It has nothing to finish: the next pod exports everything again.
      terminationGracePeriodSeconds: 1
      # Leave a lost host after 30 seconds, instead of the default five minutes.
      tolerations:
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: erasures
          image: statehouse:0.18.0
          command: [statehousectl, erasures, --follow, "$(BACKUP_PREFIX)/erasures"]
          env: [{name: STATEHOUSE_CREDENTIALS, value: /etc/statehouse/backup.toml}]
          envFrom: [{secretRef: {name: statehouse-bucket}}]
          resources: {requests: {cpu: 10m, memory: 128Mi}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: credentials, mountPath: /etc/statehouse, readOnly: true}]
      volumes:
        - {name: credentials, secret: {secretName: statehouse-backup, defaultMode: 0440}}
