apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 2
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
    spec:
      terminationGracePeriodSeconds: 1
      # Writes the page before the server starts.
      initContainers:
        - name: page
          image: busybox:1.37
          command: [sh, -c, "echo version $VERSION >/www/index.html"]
          env:
            - {name: VERSION, value: "1"}
          volumeMounts:
            - {name: www, mountPath: /www}
      containers:
        - name: web
          image: busybox:1.37
          command: [sh, -c, "touch /tmp/alive; exec httpd -f -h /www"]
          volumeMounts:
            - {name: www, mountPath: /www}
          # The other probes wait for this one.
          startupProbe:
            tcpSocket: {port: 80}
            periodSeconds: 1
            failureThreshold: 60
          # While this fails, the Service sends no requests to the pod.
          readinessProbe:
            httpGet: {path: /, port: 80}
            periodSeconds: 2
            timeoutSeconds: 5
          # If this fails, the container is restarted.
          livenessProbe:
            exec:
              command: [test, -e, /tmp/alive]
            periodSeconds: 2
            timeoutSeconds: 5
      volumes:
        - {name: www, emptyDir: {}}
