apiVersion: apps/v1
kind: StatefulSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: registry.example/busybox:1
        command: [sh, -c, "seq 12; mkdir /www; echo page >/www/index.html; exec httpd -f -p 8080 -h /www"]
        ports: [{name: http, containerPort: 8080}]
        readinessProbe: {tcpSocket: {port: http}, periodSeconds: 1}
      - {name: side, image: registry.example/busybox:1, command: [sh, -c, "echo side; exec sleep 9999"]}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{name: plain, port: 80, targetPort: http}]}
---
apiVersion: v1
kind: Pod
metadata: {name: ended, labels: {app: ended}}
spec:
  restartPolicy: Never
  containers:
  - {name: main, image: registry.example/busybox:1, command: [seq, "100000"]}
  - {name: side, image: registry.example/busybox:1, command: [echo, side]}
