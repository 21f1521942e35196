apiVersion: v1
kind: Namespace
metadata: {name: w}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: rows, annotations: {volume.kubernetes.io/selected-node: host}}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: reports, annotations: {volume.kubernetes.io/selected-node: host}}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: writer}
spec:
  selector: {matchLabels: {app: writer}}
  template:
    metadata: {labels: {app: writer}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: writer
        image: busybox:1
        # It ignores SIGTERM, and so writes until it is killed.
        command:
        - sh
        - -c
        - while sleep 0.1; do read row </proc/sys/kernel/random/uuid; echo $row >>/data/rows && echo $row >>/acknowledged; done
        volumeMounts: [{name: data, mountPath: /data}, {name: client, mountPath: /acknowledged}]
      volumes:
      - {name: data, persistentVolumeClaim: {claimName: rows}}
      - {name: client, hostPath: {path: ACKNOWLEDGED}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: finished}
spec:
  template:
    spec:
      restartPolicy: Never
      containers: [{name: dump, image: "busybox:1", command: [ls, /data], volumeMounts: [{name: data, mountPath: /data}]}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: rows}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: scaled-down}
spec:
  replicas: 0
  selector: {matchLabels: {app: reports}}
  template:
    metadata: {labels: {app: reports}}
    spec:
      containers: [{name: report, image: "busybox:1"}]
      volumes:
      - {name: data, persistentVolumeClaim: {claimName: rows}}
      - {name: reports, persistentVolumeClaim: {claimName: reports}}
