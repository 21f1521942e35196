apiVersion: v1
kind: Service
metadata: {name: db}
spec: {clusterIP: None, publishNotReadyAddresses: true, selector: {app: db}}
---
# Each pod is the primary of one log and follows the log of the next pod, so no order of separate copies is right.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 3
  serviceName: db
  selector: {matchLabels: {app: db}}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: db
        image: IMAGE
        workingDir: /data
        volumeMounts: [{name: data, mountPath: /data}]
        readinessProbe: {exec: {command: [test, "!", -e, /data/sick]}, periodSeconds: 1, timeoutSeconds: 60}
        command:
        - sh
        - -c
        - |
          [ -e own ] && exec sleep 1d
          : >own; httpd -p 8080
          next=$(expr \( ${HOSTNAME#db-} + 1 \) % 3)
          while usleep 10000; do echo >>own; done &
          while usleep 10000; do wget -qO new http://db-$next.db:8080/own && mv new followed || sleep 0.5; done
