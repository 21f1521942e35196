# The webhook's server, which runs the host's Python, and the tenant's namespace.
apiVersion: v1
kind: Namespace
metadata: {name: policy}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: webhook, namespace: policy}
data: $FILES
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: webhook, namespace: policy}
spec:
  selector: {matchLabels: {app: webhook}}
  template:
    metadata: {labels: {app: webhook}}
    spec:
      nodeSelector: {kubernetes.io/hostname: $NODE}
      terminationGracePeriodSeconds: 1
      containers:
      - name: webhook
        image: $IMAGE
        command: [sh, -c, "ln -s usr/lib usr/lib64 /; exec /usr/bin/python3 /webhook/webhook.py"]
        readinessProbe: {tcpSocket: {port: 8443}, periodSeconds: 2, timeoutSeconds: 30}
        volumeMounts:
        - {name: usr, mountPath: /usr, readOnly: true}
        - {name: webhook, mountPath: /webhook}
      volumes:
      - {name: usr, hostPath: {path: /usr}}
      - {name: webhook, configMap: {name: webhook}}
---
apiVersion: v1
kind: Service
metadata: {name: webhook, namespace: policy}
spec: {selector: {app: webhook}, ports: [{port: 443, targetPort: 8443}]}
---
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: limits, namespace: shop}
spec: {hard: {pods: "20", persistentvolumeclaims: "10", services.loadbalancers: "0"}}
