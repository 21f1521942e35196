apiVersion: v1
kind: ConfigMap
metadata:
  name: settings
data: {{ toJson .Values.settings }}
---
apiVersion: helm.example.com/v1
kind: Order
metadata:
  name: first
spec:
  count: {{ .Values.replicas }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels: {app: shop}
  template:
    metadata:
      labels: {app: shop}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
        - name: main
          image: {{ .Values.image }}
          command: [sleep, "3600"]
          env:
            - name: COLOUR
              value: {{ .Values.settings.colour }}
