apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: RELEASE
  annotations: {meta.helm.sh/release-name: RELEASE}
spec:
  selector: {matchLabels: {app.kubernetes.io/instance: RELEASE}}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {storageClassName: releases, accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Mi}}}
  template:
    metadata: {labels: {app.kubernetes.io/instance: RELEASE}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: db
        image: busybox:1
        # A row begins with a new line, because a full disk may have cut the row before it.
        command:
        - sh
        - -c
        - |
          while sleep 0.2; do
            if rm /client/crash 2>/dev/null; then exit 1; fi
            read id </proc/sys/kernel/random/uuid
            row="RELEASE $POD $id"
            echo -e "\n$row" >>/data/rows && echo "$row" >>/client/acknowledged
          done
        env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}]
        volumeMounts: [{name: data, mountPath: /data}, {name: client, mountPath: /client}]
      volumes: [{name: client, hostPath: {path: CLIENTS/RELEASE}}]
