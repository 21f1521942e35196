apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: fast}
provisioner: coracle.local/local-path
volumeBindingMode: WaitForFirstConsumer
parameters: {disk: ssd}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: log}
spec: {storageClassName: fast, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: app}
spec: {minAvailable: 1, selector: {matchLabels: {app: app}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: app}
spec:
  selector: {matchLabels: {app: app}}
  updateStrategy: {type: OnDelete}
  template:
    metadata: {labels: {app: app}}
    spec:
      terminationGracePeriodSeconds: 600
      containers:
      - name: app
        image: IMAGE
        command:
        - sh
        - -c
        - |
          write() { echo $1 | tee -a /data/rows /log/rows; }
          trap 'write stopping; until [ -e /data/may-stop ]; do sleep 0.2; done; write stopped; exit' TERM
          write start; sleep 1d & wait
        volumeMounts: [{name: data, mountPath: /data}, {name: log, mountPath: /log}]
      volumes:
      - {name: data, persistentVolumeClaim: {claimName: data}}
      - {name: log, persistentVolumeClaim: {claimName: log}}
