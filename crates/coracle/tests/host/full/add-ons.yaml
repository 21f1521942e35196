---
# Settings of the built-in classes.
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: coracle, annotations: {coracle.local/hsts: "max-age=600"}}
spec: {controller: coracle.local/ingress}
---
# NodeLocal DNSCache forwards to this Service.
apiVersion: v1
kind: Service
metadata: {name: kube-dns-upstream, namespace: kube-system}
spec: {clusterIP: 10.96.0.53, selector: {k8s-app: kube-dns}, ports: [{name: dns, port: 53, protocol: UDP}]}
---
apiVersion: v1
kind: Service
metadata: {name: headless-dns, namespace: kube-system}
spec: {clusterIP: None, selector: {k8s-app: kube-dns}, ports: [{port: 5353, targetPort: dns, protocol: UDP}]}
---
# The quota refuses its Service.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: own, namespace: shop}
spec: {gatewayClassName: coracle, listeners: [{name: http, protocol: HTTP, port: 80}]}
---
# As Velero restores them from another cluster.
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: kube-dns-x7k2p
  namespace: kube-system
  labels: {kubernetes.io/service-name: kube-dns, endpointslice.kubernetes.io/managed-by: endpointslice-controller.k8s.io}
addressType: IPv4
endpoints: [{addresses: [10.244.0.99]}]
ports: [{name: dns, port: 53, protocol: UDP}]
---
apiVersion: networking.k8s.io/v1
kind: IPAddress
metadata: {name: 10.96.0.99, labels: {ipaddress.kubernetes.io/managed-by: ipallocator.k8s.io}}
spec: {parentRef: {resource: services, namespace: shop, name: gone}}
