apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: db}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: db
    image: busybox:1
    # Only the first run writes to the PVC, so a restored pod cannot hide an empty one.
    command: [sh, -c, "trap exit TERM; test -e /host/rows || echo $ID | tee /data/rows /host/rows; echo $ID >/scratch/rows-$ID; sleep 1d & wait"]
    volumeMounts:
    - {name: data, mountPath: /data}
    - {name: scratch, mountPath: /scratch}
    - {name: host, mountPath: /host, subPath: pod-$ID}
  volumes:
  - {name: data, persistentVolumeClaim: {claimName: data}}
  - {name: scratch, emptyDir: {}}
  - {name: host, hostPath: {path: $HOME/home}}
