apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: boats.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: boats, kind: Boat}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec: {type: object, properties: {oars: {type: integer}}}
---
apiVersion: v1
kind: Secret
metadata: {name: password}
stringData: {value: kept-encrypted}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80}]}
---
# The image holds one text file, so that the fixture stays small. The host's static busybox is mounted into it.
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  terminationGracePeriodSeconds: 1
  volumes:
  - {name: busybox, hostPath: {path: /bin/busybox, type: File}}
  - {name: data, persistentVolumeClaim: {claimName: data}}
  - {name: password, secret: {secretName: password}}
  - {name: scratch, emptyDir: {}}
  containers:
  - name: web
    image: example.test/greeting:1
    imagePullPolicy: Never
    command: [/busybox, sh, -c, "echo started; /busybox httpd -h /data; until [ -e /exit ]; do /busybox sleep 1; done"]
    readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 1}
    volumeMounts:
    - {name: busybox, mountPath: /busybox}
    - {name: data, mountPath: /data}
    - {name: password, mountPath: /password}
    - {name: scratch, mountPath: /scratch}
