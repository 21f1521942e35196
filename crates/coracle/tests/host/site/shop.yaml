# One server on the node NODE. Only the Ingress and the shop's own pods may reach it.
apiVersion: v1
kind: Pod
metadata: {name: NODE, labels: {app: shop, node: NODE}}
spec:
  nodeName: NODE
  terminationGracePeriodSeconds: 1
  containers:
  - name: web
    image: images.test/busybox:1.0
    command: [sh, -c, "mkdir -p /www; hostname >/www/index.html; exec httpd -f -p 0.0.0.0:8080 -h /www"]
---
apiVersion: v1
kind: Service
metadata: {name: NODE}
spec: {selector: {node: NODE}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: NODE}
spec:
  rules:
  - host: NODE.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: NODE, port: {number: 80}}}}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: NODE}
spec:
  podSelector: {matchLabels: {node: NODE}}
  ingress:
  - from:
    - podSelector: {matchLabels: {app: shop}}
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
      podSelector: {matchLabels: {app.kubernetes.io/name: coracle-ingress}}
