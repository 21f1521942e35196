apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  volumeClaimTemplates:
  - metadata: {name: data, annotations: {volume.kubernetes.io/selected-node: first}}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
  - metadata: {name: log}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 600
      containers:
      - name: db
        image: IMAGE
        envFrom: [{configMapRef: {name: settings}}]
        command:
        - sh
        - -c
        - |
          trap 'while [ -e /host/hold ]; do sleep 0.2; done; exit' TERM
          cat /host/name >>/data/rows; sleep 1d & wait
        readinessProbe: {exec: {command: [test, -e, /host/ready]}, periodSeconds: 1, timeoutSeconds: 60}
        volumeMounts: [{name: data, mountPath: /data}, {name: log, mountPath: /log}, {name: host, mountPath: /host}]
      volumes: [{name: host, hostPath: {path: /run/app, type: Directory}}]
