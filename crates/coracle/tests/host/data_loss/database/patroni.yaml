apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: patroni, namespace: shop}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: edit}
subjects: [{kind: ServiceAccount, name: default, namespace: shop}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: files, namespace: shop}
data:
  passwd: "postgres:x:70:70::/:/bin/sh\n"
  patroni.yaml: |
    scope: db
    name: @NAME
    kubernetes: {namespace: shop, labels: {app: db}}
    restapi: {listen: "0.0.0.0:8008", connect_address: "@IP:8008"}
    watchdog: {mode: "off"}
    bootstrap:
      initdb: [no-sync, no-locale, {wal-segsize: "1"}]
      dcs:
        ttl: 30
        loop_wait: 1
        retry_timeout: 14
        # A commit waits for the replica, so no failover may lose it.
        synchronous_mode: true
        synchronous_mode_strict: true
        postgresql: {use_pg_rewind: true, parameters: {max_connections: 25}}
    postgresql:
      listen: 0.0.0.0:5432
      connect_address: "@IP:5432"
      data_dir: /data/db
      bin_dir: /tools/bin
      pgpass: /dev/shm/pgpass
      authentication: {superuser: {username: postgres}, replication: {username: replica}}
      basebackup: [no-sync, {checkpoint: fast}]
      pg_hba: [local all all trust, host all all all trust, host replication all all trust]
      parameters: {unix_socket_directories: /sockets/@UID, shared_buffers: 4MB, fsync: "off"}
---
apiVersion: v1
kind: Service
metadata: {name: primary, namespace: shop}
spec:
  selector: {app: db, role: primary}
  ports:
  - {name: sql, port: 5432}
  - {name: dropped, port: 8008}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: shop}
spec:
  replicas: 2
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db, cluster-name: db}}
    spec:
      securityContext: {runAsUser: 70, runAsGroup: 70}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: db}}}
      containers:
      - name: db
        image: images.test/busybox:1.0
        env:
        - {name: PYTHONPATH, value: /patroni}
        - {name: NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
        - {name: IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        command:
        - sh
        - -ec
        - |
          rm -rf /sockets/$POD_UID
          mkdir /sockets/$POD_UID
          sed "s/@NAME/$NAME/; s/@UID/$POD_UID/; s/@IP/$IP/" /files/patroni.yaml >/dev/shm/patroni.yaml
          exec /usr/bin/python3 -m patroni /dev/shm/patroni.yaml
        readinessProbe: {httpGet: {path: /readiness, port: 8008}, periodSeconds: 2, timeoutSeconds: 30}
        volumeMounts:
        - {name: data, mountPath: /data}
        - {name: sockets, mountPath: /sockets}
        - {name: files, mountPath: /files}
        - {name: files, mountPath: /etc/passwd, subPath: passwd}
        # The programs come from the host, which keeps the image small.
        - {name: patroni, mountPath: /patroni, readOnly: true}
        - {name: tools, mountPath: /tools, readOnly: true}
        - {name: tools, mountPath: "PREFIX", readOnly: true}
        - {name: usr, mountPath: /usr, readOnly: true}
        - {name: lib, mountPath: /lib, readOnly: true}
        - {name: lib64, mountPath: /lib64, readOnly: true}
      volumes:
      - {name: files, configMap: {name: files}}
      - {name: sockets, hostPath: {path: "SOCKETS"}}
      - {name: patroni, hostPath: {path: "PATRONI"}}
      - {name: tools, hostPath: {path: "TOOLS"}}
      - {name: usr, hostPath: {path: /usr}}
      - {name: lib, hostPath: {path: /lib}}
      - {name: lib64, hostPath: {path: /lib64}}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
