apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: clone
  # It has no pod, for which the scheduler would choose.
  annotations: {volume.kubernetes.io/selected-node: host}
spec:
  dataSource: {kind: PersistentVolumeClaim, name: data}
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Mi}}
