apiVersion: v1
kind: Service
metadata: {name: db}
spec:
  selector: {app: db}
  ports: [{port: 5432}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      securityContext: {runAsUser: 70, runAsGroup: 70}
      containers:
      - name: db
        image: database:1
        imagePullPolicy: Never
        env:
        - {name: PGDATA, value: /data/db}
        - {name: PGCONNECT_TIMEOUT, value: "30"}
        - {name: TZ, value: GMT}
        command:
        - sh
        - -ec
        - |
          if [ ! -e /data/db ]; then
            initdb --no-locale --wal-segsize=1 -c shared_buffers=8MB -c max_connections=10
            echo 'host all all all trust' >>/data/db/pg_hba.conf
          fi
          exec postgres -k /tmp -h 0.0.0.0
        resources: {requests: {memory: 64Mi}, limits: {memory: 256Mi}}
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
