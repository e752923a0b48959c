# Creates a single-node cluster from the only surviving volume, after the loss of a quorum.
# docs/operations/kubernetes.md replaces SURVIVOR with the name of its pod, and has the other steps.
apiVersion: batch/v1
kind: Job
metadata: {name: statehouse-recover}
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
        - name: recover
          image: statehouse:0.18.0
          # The old directory is kept beside the new one. A repeated run finishes an interrupted one.
          command:
            - sh
            - -ec
            - |
              if [ -d data ]; then
                rm -rf recovered
                statehoused recover --from data --new-cluster --data recovered \
                  --erased "${BACKUP_PREFIX:?}/erasures"
                mv data "old-$(date -u +%Y-%m-%dT%H%M%SZ)"
              fi
              mv recovered data
              sync .
          # Its keys must be allowed to read and list. Without an erasure log, pass --no-erasures.
          envFrom: [{secretRef: {name: statehouse-bucket, optional: true}}]
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - name: STATEHOUSE_ADVERTISE
              value: "SURVIVOR.statehouse.$(NAMESPACE).svc.cluster.local:50051"
            - {name: STATEHOUSE_CERTS_DIR, value: /etc/statehouse}
          resources: {requests: {cpu: 500m, memory: 512Mi}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /var/lib/statehouse}
            - {name: certs, mountPath: /etc/statehouse, readOnly: true}
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: data-SURVIVOR}}
        - {name: certs, secret: {secretName: SURVIVOR, defaultMode: 0440}}
