# shellcheck shell=bash disable=SC2016
# Clusters side by side. The cgroups of a cluster are named after its path, and are shared with other tests.
one=one-$RANDOM$RANDOM two=two-$RANDOM$RANDOM
# Deploys a server that responds with TEXT behind each kind of port. usage: deploy TEXT
deploy() {
  kubectl apply -f - <<END
{apiVersion: v1, kind: Pod, metadata: {name: web, labels: {app: web}}, spec: {terminationGracePeriodSeconds: 0,
  nodeSelector: {node-role.kubernetes.io/control-plane: ''}, volumes: [{name: data, hostPath: {path: $pages}}],
  containers: [{name: web, image: 'busybox:1', command: [sh, -c, 'echo $1 >/data/index.html; httpd -f -p 8000 -h /data'],
    volumeMounts: [{name: data, mountPath: /data}], ports: [{containerPort: 8000, hostPort: 7000}]}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {type: LoadBalancer, selector: {app: web},
  ports: [{port: 5000, targetPort: 8000, nodePort: 30080}]}}
END
  kubectl create ingress web --rule 'web.localhost/*=web:5000'
}
# usage: serves TEXT URL [FLAG]...
serves() { eventually says "$1" curl -sS -m 5 -H 'Host: web.localhost' "${@:2}"; }
# usage: shows TEXT KIND NAME
shows() { eventually says "<$1>" kubectl get "$2" "$3" -o 'jsonpath=<{..ingress[0].ip}:{..ingress[0].ports[0].port}>'; }
export -f deploy serves eventually kubectl says exits
# An ordinary user cannot create the path on the host, so each node has its own.
own_pages() { if ((UID)); then export pages=/mnt/coracle-test/pages; else export pages=$PWD/$1; fi; }

coracle load -i ../busybox
says 'cluster is at 127.0.0.1:8081' coracle up --name "$one" --detach --publish 8081:80 -p 5001:5000 -p 3001:30080 -p 7001:7000
own_pages one
deploy first
kubectl create service loadbalancer shared --tcp 6000
eventually kubectl wait service/shared --for 'jsonpath={.status.loadBalancer.ingress[0].ip}' --timeout 0

if ((UID)); then default_ip=127.0.0.1; else default_ip=0.0.0.0; fi
exits 1 "listen on $default_ip:8081" coracle up --name "$two" --detach --publish 8081:80
coracle up --name "$two" --detach --publish 127.0.0.1:8082:80 --publish 8442:443 -p 5002:5000 -p 3002:30080 -p 7002:7000
own_pages two
deploy second
for port in 808 500 300 700; do
  serves first "127.0.0.1:${port}1"
  serves second "127.0.0.1:${port}2"
done
shows 127.0.0.1:8082 ingress web
shows 127.0.0.1:5002 service web
kubectl create ingress secure --rule 'secure.localhost/*=web:5000' --annotation nginx.ingress.kubernetes.io/force-ssl-redirect=true
eventually says https://secure.localhost:8442/ curl -sSi -m 5 -H 'Host: secure.localhost:8082' 127.0.0.1:8082

# Allowlists judge the real client, and not the relay, whose address is private.
kubectl create ingress office --rule 'office.localhost/*=web:5000' \
  --annotation nginx.ingress.kubernetes.io/allowlist-source-range=127.0.0.2/32,10.0.0.0/8,192.0.2.0/24
eventually says second curl -sS -m 5 -H 'Host: office.localhost' --interface 127.0.0.2 127.0.0.1:8082
says 403 curl -sSi -m 5 -H 'Host: office.localhost' --interface 127.0.0.3 127.0.0.1:8082
kubectl patch service web -p '{"spec": {"loadBalancerSourceRanges": ["127.0.0.2/32", "10.0.0.0/8", "192.0.2.0/24"]}}'
eventually exits 56 reset curl -sS -m 5 --interface 127.0.0.3 127.0.0.1:5002
for client in 127.0.0.1 127.0.0.2; do says second curl -sS -m 5 --interface $client 127.0.0.1:5002; done

# A port that is not published is the first cluster's, until that stops.
kubectl create service loadbalancer shared --tcp 6000
eventually says 'used by another cluster' kubectl get events
shows : service shared
coracle cluster rm "$one"
eventually kubectl wait service/shared --for 'jsonpath={.status.loadBalancer.ingress[0].ip}' --timeout 0

coracle cluster stop --now "$two"
exits 1 "coracle up --name $two --detach --publish=127.0.0.1:8082:80 --publish=8442:443" coracle up --name "$two" --detach
says 'cluster is at 127.0.0.1:8082' coracle cluster start "$two"
serves second 127.0.0.1:8082

# The command of `cluster run` has addresses of its own, and still the usual one, which the other cluster leaves free.
own_pages three
coracle cluster run --publish 5003:5000 -- bash -ec 'deploy third
  for url in "$CORACLE_INGRESS_URL" 127.0.0.1:5003 "127.0.0.1:$((UID ? 20080 : 80))"; do serves third "$url"; done
  kubectl create ingress secure --rule "secure.localhost/*=web:5000,tls" --annotation nginx.ingress.kubernetes.io/force-ssl-redirect=true
  eventually says third curl -sSk -m 5 --connect-to "::${CORACLE_INGRESS_HTTPS_URL#https://}" https://secure.localhost'
coracle cluster rm "$two"
coracle reset --keep-engine=false --yes
