# Restores a backup into the volume of statehouse-0. Follow docs/operations/kubernetes.md.
apiVersion: v1
kind: PersistentVolumeClaim
# The StatefulSet adopts the claim with this name. Keep the size the same as in kubernetes.yaml.
metadata: {name: data-statehouse-0}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 20Gi}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: statehouse-restore}
spec:
  backoffLimit: 0
  template:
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
        - name: restore
          image: statehouse:0.18.0
          # Set the newest backup's name; it finds the earlier ones that it needs.
          # The secret's keys must be allowed to read and list.
          command:
            [statehoused, restore, "$(BACKUP_PREFIX)/NAME.backup", --erased, "$(BACKUP_PREFIX)/erasures"]
          envFrom: [{secretRef: {name: statehouse-bucket}}]
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: STATEHOUSE_NAME, value: statehouse-0}
            - name: STATEHOUSE_ADVERTISE
              value: "statehouse-0.statehouse.$(NAMESPACE).svc.cluster.local:50051"
          resources: {requests: {cpu: 500m, memory: 512Mi}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: data, mountPath: /var/lib/statehouse}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: data-statehouse-0}}]
