apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: clone}
spec:
  storageClassName: fast
  dataSource: {kind: PersistentVolumeClaim, name: data}
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: SIZE}}
---
apiVersion: v1
kind: Pod
metadata: {name: reader, labels: {app.kubernetes.io/instance: reader}}
spec:
  containers:
  - name: reader
    image: IMAGE
    command: [sh, -c, "trap exit TERM; cat /data/rows; sleep 1d & wait"]
    volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: clone}}]
