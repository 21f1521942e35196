apiVersion: v1
kind: ConfigMap
metadata: {name: a, labels: {tier: front}}
data: {key: after}
