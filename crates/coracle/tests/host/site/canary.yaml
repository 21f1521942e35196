# Responds with 500 once its node has begun a trial of ten minutes, until the file `healed` exists in HOME.
apiVersion: v1
kind: Pod
metadata: {name: canary, labels: {app: canary}}
spec:
  nodeName: east
  containers:
  - name: web
    image: images.test/busybox:1.0
    command:
    - sh
    - -c
    - |
      mkdir -p /www/cgi-bin
      cat >/www/cgi-bin/health <<'END'
      #!/bin/sh
      code=200
      grep -q '"secondsMax":600' /home/data/node/upgrade/record.json && ! test -e /home/healed && code=500
      printf 'HTTP/1.1 %s Canary\r\nContent-Length: 0\r\nConnection: close\r\n\r\n' $code
      END
      chmod +x /www/cgi-bin/health
      exec /bin/httpd -f -p 0.0.0.0:8080 -h /www
    volumeMounts: [{name: home, mountPath: /home}]
  volumes: [{name: home, hostPath: {path: HOME}}]
---
apiVersion: v1
kind: Service
metadata: {name: canary}
spec: {selector: {app: canary}, ports: [{port: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: canary}
spec:
  rules:
  - host: canary.test
    http: {paths: [{path: /cgi-bin/health, pathType: Prefix, backend: {service: {name: canary, port: {number: 8080}}}}]}
