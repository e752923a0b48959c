# Deletes idle threads every night, once you set --idle and remove `suspend`.
# docs/operations/kubernetes.md creates the secret.
apiVersion: batch/v1
kind: CronJob
metadata: {name: statehouse-expire}
spec:
  suspend: true
  schedule: "30 4 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: 43200
      template:
        metadata: {labels: {app: statehouse-expire}}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            fsGroup: 10001
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: expire
              image: statehouse:0.18.0
              command: [statehousectl, expire, --yes, --scheduled, --idle, 90d]
              env: [{name: STATEHOUSE_CREDENTIALS, value: /etc/statehouse/expiry.toml}]
              resources: {requests: {cpu: 250m, memory: 512Mi}}
              securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
              volumeMounts: [{name: credentials, mountPath: /etc/statehouse, readOnly: true}]
          volumes:
            - {name: credentials, secret: {secretName: statehouse-expiry, defaultMode: 0440}}
