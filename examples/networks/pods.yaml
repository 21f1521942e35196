apiVersion: v1
kind: Pod
metadata:
  name: client
  labels: {app: client}
spec:
  nodeName: node-1
  containers:
    - name: client
      image: busybox:1.37
      command: [sleep, "3600"]
---
apiVersion: v1
kind: Pod
metadata:
  name: server
  labels: {app: server}
spec:
  nodeName: node-2
  containers:
    - name: server
      image: busybox:1.37
      command: [sh, -c, "echo Hello from node-2 >/tmp/index.html; exec httpd -f -h /tmp"]
---
apiVersion: v1
kind: Service
metadata:
  name: server
spec:
  clusterIP: 10.96.0.80
  selector: {app: server}
  ports:
    - port: 80
