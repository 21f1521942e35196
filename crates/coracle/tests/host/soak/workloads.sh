# shellcheck shell=bash
# A namespace with a workload of each kind arrives, changes and leaves.

pod() {
  echo "terminationGracePeriodSeconds: 1, containers: [{name: main, image: \"$image\", $1}]"
}

arrive() {
  printf 'FROM %s\nCOPY <<E /www/index.html\n%s\nE\n' "$base" "$name" | coracle build --data-dir data -q -t "$image" -
  coracle push --data-dir data -q "$image"
  coracle rmi --data-dir data "$image"
  k apply -f - <<YAML
---
{apiVersion: v1, kind: Namespace, metadata: {name: $name}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: $name}, data: {key: one}}
---
{apiVersion: v1, kind: Secret, metadata: {name: $name}, stringData: {key: one}}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {replicas: 6, selector: {matchLabels: {app: $name}},
  template: {metadata: {labels: {app: $name}}, spec: {
    topologySpreadConstraints: [{maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway,
      labelSelector: {matchLabels: {app: $name}}}],
    volumes: [{name: config, configMap: {name: $name}}, {name: secret, secret: {secretName: $name}},
      {name: memory, emptyDir: {medium: Memory}}],
    $(pod "command: [httpd, -f, -v, -h, /www], readinessProbe: {httpGet: {port: 80}}, livenessProbe: {exec: {command: [\"true\"]}},
      resources: {limits: {cpu: 500m, memory: 32Mi}, requests: {cpu: 1m, memory: 1Mi}},
      volumeMounts: [{name: config, mountPath: /config}, {name: secret, mountPath: /key, subPath: key}, {name: memory, mountPath: /tmp}]")}}}}
---
{apiVersion: v1, kind: Service, metadata: {name: $name},
  spec: {type: NodePort, sessionAffinity: ClientIP, selector: {app: $name}, ports: [{port: 80}]}}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: $name}, spec: {podSelector: {matchLabels: {app: $name}},
  ingress: [{ports: [{port: 80}]}, {from: [{podSelector: {matchLabels: {client: $name}}}]}]}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: $name}, spec: {rules: [{host: $name.test,
  http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: $name, port: {number: 80}}}}]}}]}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $name},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
{apiVersion: batch/v1, kind: Job, metadata: {name: client}, spec: {template: {metadata: {labels: {client: $name}}, spec: {
  restartPolicy: Never, nodeSelector: {kubernetes.io/hostname: second},
  volumes: [{name: data, persistentVolumeClaim: {claimName: $name}}],
  $(pod "command: [sh, -c, 'until timeout 3 wget -qO /data/page http://$name; do sleep 1; done 2>/dev/null; cat /data/page'],
    volumeMounts: [{name: data, mountPath: /data}]")}}}}
---
{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: failing}, spec: {selector: {matchLabels: {failing: $name}},
  template: {metadata: {labels: {failing: $name}}, spec: {$(pod "command: [\"false\"], ports: [{containerPort: 80, hostPort: $((20000 + pass))}]")}}}}
YAML
  k rollout status deployment web --timeout 180s
  soon "$name" k logs job/client
  soon "$name" curl -fsS -m 3 -H "Host: $name.test" "http://$control_plane"
}

change() {
  k patch configmap "$name" -p '{"data": {"key": "two"}}'
  k rollout restart deployment web
  k rollout status deployment web --timeout 180s
  soon two k exec deployment/web -- cat /config/key
  # A client that leaves in the middle of a stream.
  timeout 1 coracle kubectl --namespace "$name" logs --follow deployment/web || true
  k top pods || true
}

leave() {
  k delete namespace "$name" --timeout 180s
}
