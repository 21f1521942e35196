# shellcheck shell=bash
# The steps of acme.rs. The CA and its DNS server listen on the loopback of the test's machine.

eventually() {
  local deadline=$((SECONDS + 180))
  until "$@" >last 2>&1; do
    if [ $SECONDS -ge $deadline ]; then
      { echo "timed out: $*" && cat last && kubectl get events -A && tail -20 pebble.log; } >&2
      return 1
    fi
    sleep 0.5
  done
}

says() {
  local output
  output=$("${@:2}" 2>&1) || true
  echo "$output"
  [[ $output == *"$1"* ]]
}

# Succeeds if the proxy has a certificate of the CA for the name.
is_trusted() { curl -sS -m 60 --noproxy '*' --cacert root.crt --resolve "$1:443:127.0.0.1" "https://$1"; }
issuer() { certificate web | openssl x509 -noout -issuer; }
has_orders() { [ "$(grep -c 'Added order' pebble.log)" = "$1" ]; }
# usage: ask NAME HOST [FLAG]...
ask() { kubectl create ingress "$1" --rule "$2/*=web:80,tls=$1" --annotation coracle.local/acme=true "${@:3}"; }


certificate() { kubectl get secret "$1" -o 'jsonpath={.data.tls\.crt}' | base64 -d; }
encoded() { tr -d ' :\n' | basenc -d --base16 | basenc --base64url | tr -d '=\n'; }
# Prints the identifier of a Secret's certificate. Source: RFC 9773, section 4.1.
identifier() {
  certificate "$1" | openssl x509 -noout -ext authorityKeyIdentifier | tail -1 | sed s/keyid// | encoded
  echo -n .
  certificate "$1" | openssl x509 -noout -serial | sed 's/serial=//; s/^[89A-F]/00&/' | encoded
}
has_replaced() { grep -qxFf "$2" replaced && [ "$(identifier "$1")" != "$(cat "$2")" ]; }
has_short_ones() { [ "$(grep -c 'Issued certificate' short.log)" -ge "$1" ]; }

# usage: start_ca COMMAND_OF_ITS_FRONT...
start_ca() {
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=pebble \
    -addext subjectAltName=IP:127.0.0.1 -keyout pebble.key -out pebble.crt
  echo '{"pebble": {"listenAddress": "127.0.0.1:14001", "managementListenAddress": "127.0.0.1:15000",
    "certificate": "pebble.crt", "privateKey": "pebble.key", "httpPort": 80, "tlsPort": 443}}' >pebble.json
  pebble-challtestsrv -dns01 127.0.0.1:8053 -management 127.0.0.1:8055 -defaultIPv4 127.0.0.1 -defaultIPv6 '' \
    -http01 '' -https01 '' -tlsalpn01 '' >dns.log 2>&1 &
  # By default it sleeps, rejects nonces and reuses authorizations at random.
  PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 PEBBLE_AUTHZREUSE=0 \
    pebble -config pebble.json -dnsserver 127.0.0.1:8053 >pebble.log 2>&1 &
  sed 's/14001/14002/; s/15000/15002/; s/"httpPort"/"certificateValidityPeriod": 9, &/' pebble.json >short.json
  PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 pebble -config short.json -dnsserver 127.0.0.1:8053 >short.log 2>&1 &
  touch advised rejected replaced
  "$@" >front.log 2>&1 &
  eventually curl -fsS --noproxy '*' --cacert pebble.crt https://127.0.0.1:14002/dir
  eventually curl -fsS --noproxy '*' --cacert pebble.crt -o root.crt https://127.0.0.1:15000/roots/0
  eventually curl -fsS --noproxy '*' --cacert pebble.crt https://127.0.0.1:14000/dir
  eventually curl -fsS --noproxy '*' -d '{"host": "lost.test."}' http://127.0.0.1:8055/set-servfail
}

before_restart() {
  # Nothing else has opened port 80.
  cat >edge.yaml <<YAML
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge, annotations: {coracle.local/acme: "true"}}
spec:
  gatewayClassName: coracle
  listeners: [{name: https, protocol: HTTPS, port: 443, hostname: edge.test, tls: {certificateRefs: [{name: edge}]}}]
YAML
  eventually kubectl apply -f edge.yaml
  eventually is_trusted edge.test

  # A name that no Secret can have holds up no other certificate.
  sed 's/{name: edge}/{name: ".."}/; s/edge/typo/' edge.yaml | kubectl apply -f -
  eventually says 'invalid resource name' kubectl get events

  ask web web.test --annotation nginx.ingress.kubernetes.io/ssl-redirect=true \
    --annotation nginx.ingress.kubernetes.io/allowlist-source-range=203.0.113.0/24
  eventually is_trusted web.test

  ask early early.test
  eventually is_trusted early.test

  kubectl create secret tls managed --cert pebble.crt --key pebble.key
  kubectl annotate secret managed coracle.local/acme-issuer=earlier cert-manager.io/certificate-name=managed
  ask managed managed.test
  kubectl create namespace other
  ask web web.test -n other
  ask lost lost.test --annotation nginx.ingress.kubernetes.io/ssl-redirect=true
  eventually says 'is left alone' kubectl get events
  eventually says 'the namespace does not hold web.test' coracle why -n other ingress/web
  eventually says 'the CA could not validate lost.test' coracle why ingress/lost
  # Its redirect does not lead to a failing handshake.
  eventually curl -sSk -m 60 --noproxy '*' --resolve lost.test:443:127.0.0.1 https://lost.test
  eventually has_orders 4

  # The CA is asked about each certificate again after the restart.
  eventually grep -qF "GET /renewal-info/$(identifier early) " front.log
  identifier early >advised
}

after_restart() {
  eventually has_replaced early advised
  eventually is_trusted early.test

  # A name is added, and the CA does not let that certificate be replaced.
  identifier early >rejected
  kubectl patch ingress early --type json -p '[{"op": "add", "path": "/spec/tls/0/hosts/-", "value": "added.test"}]'
  eventually has_replaced early rejected

  # A certificate that is valid and has the name, but is in the last third of its life.
  openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=web.test \
    -addext subjectAltName=DNS:web.test -keyout old.key -out old.csr
  printf '[own]\ndatabase=index\nserial=serial\ncopy_extensions=copy\npolicy=any\n[any]\ncommonName=supplied\n' >ca.conf
  touch index
  openssl ca -batch -notext -config ca.conf -name own -selfsign -keyfile old.key -md sha256 -create_serial -outdir . \
    -startdate "$(date -ud '-61 days' +%y%m%d%H%M%SZ)" -days 29 -in old.csr -out old.crt
  kubectl patch secret web -p "{\"data\": {\"tls.crt\": \"$(base64 -w0 old.crt)\", \"tls.key\": \"$(base64 -w0 old.key)\"}}"
  eventually says Pebble issuer
  eventually is_trusted web.test

  # The account is the same, and the failure is remembered: its name sorts first, so it would have been ordered by now.
  [ "$(grep -c 'accounts in memory' pebble.log)" = 1 ]
  has_orders 7 || [ $(($(date +%s) - $(stat -c %Y edge.yaml))) -ge 300 ]

  kubectl delete gateway --all
  kubectl delete ingress early lost
}

# A private CA has no weekly limit of five. This one has no renewal information either.
with_short_certificates() {
  for count in 2 4 6; do eventually has_short_ones $count; done
}
