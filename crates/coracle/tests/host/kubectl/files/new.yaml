apiVersion: v1
kind: ConfigMap
metadata: {name: new, labels: {tier: front}}
data: {key: new}
---
apiVersion: example.com/v1
kind: Widget
metadata: {name: new}
spec: {size: 2}
