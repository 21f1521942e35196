# SIDE is the node and the namespace. RUN is the image and the command, and VIEW mounts inside.sh.
{apiVersion: v1, kind: Namespace, metadata: {name: SIDE}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: view, namespace: SIDE}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: files, namespace: SIDE}, data: {a: a}}
---
{apiVersion: v1, kind: Secret, metadata: {name: files, namespace: SIDE}, stringData: {a: a}}
---
apiVersion: v1
kind: Pod
metadata: {name: plain, namespace: SIDE}
spec:
  nodeName: SIDE
  serviceAccountName: view
  volumes:
    - {name: view, hostPath: {path: WORK/view}}
    - {name: host, hostPath: {path: WORK/host}}
    - {name: tun, hostPath: {path: WORK/tun, type: CharDevice}}
    - {name: disk, emptyDir: {}}
    - {name: memory, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
    - {name: config, configMap: {name: files}}
    - {name: secret, secret: {secretName: files}}
    - {name: downward, downwardAPI: {items: [{path: a, fieldRef: {fieldPath: metadata.name}}]}}
  containers:
    - {name: mounts, RUN, volumeMounts: [VIEW,
        {name: host, mountPath: /host}, {name: host, mountPath: /read-only, readOnly: true},
        {name: host, mountPath: /slave, mountPropagation: HostToContainer}, {name: tun, mountPath: /tun},
        {name: disk, mountPath: /disk}, {name: disk, mountPath: /sub-directory, subPath: a}, {name: memory, mountPath: /memory},
        {name: config, mountPath: /config}, {name: config, mountPath: /sub-file, subPath: a},
        {name: secret, mountPath: /secret}, {name: downward, mountPath: /downward}]}
    - {name: privileged, RUN, securityContext: {privileged: true},
        volumeMounts: [VIEW, {name: host, mountPath: /shared, mountPropagation: Bidirectional}]}
    - {name: terminal, RUN, tty: true, stdin: true, volumeMounts: [VIEW], securityContext: {capabilities: {add: [NET_ADMIN], drop: [CHOWN]}}}
---
apiVersion: v1
kind: Pod
metadata: {name: restricted, namespace: SIDE}
spec:
  nodeName: SIDE
  serviceAccountName: view
  shareProcessNamespace: true
  securityContext: {runAsUser: 5, runAsGroup: 6, fsGroup: 7, supplementalGroups: [8], seccompProfile: {type: RuntimeDefault},
    sysctls: [{name: kernel.shm_rmid_forced, value: "1"}]}
  volumes: [{name: view, hostPath: {path: WORK/view}}, {name: disk, emptyDir: {}}]
  containers:
    - {name: main, RUN, stdin: true, volumeMounts: [VIEW, {name: disk, mountPath: /disk}],
        resources: {limits: {cpu: 500m, memory: 64Mi}},
        securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}}
---
apiVersion: v1
kind: Pod
metadata: {name: host, namespace: SIDE}
spec:
  nodeName: SIDE
  serviceAccountName: view
  hostNetwork: true
  hostPID: true
  hostIPC: true
  volumes: [{name: view, hostPath: {path: WORK/view}}]
  containers: [{name: main, RUN, volumeMounts: [VIEW]}]
