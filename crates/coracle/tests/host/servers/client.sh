# The client that counts failed requests. It waits for retransmissions, but repeats no request.
VIRTUAL_IP=192.0.2.100
BALANCER=192.0.2.240
REQUESTS_MAX=10000
REQUEST_SECONDS_MAX=15

# Prints the URLs that must respond while one machine is disturbed. usage: urls [MACHINE]
urls() {
  local name
  echo "http://$BALANCER:8080"
  for name in "${MACHINES[@]}"; do
    if [ "$name" != "${1:-}" ]; then echo "http://$(address "$name")"{:30080,:80}; fi
  done
}

request() { timeout --verbose "${2:-$REQUEST_SECONDS_MAX}" busybox wget -qO- "$1" 2>&1; }

all_respond() {
  local url
  for url in $(urls); do
    for _ in "${MACHINES[@]}"; do prints web request "$url" 5 || { echo "$url" && return 1; }; done
  done
}

repeat_request() {
  for _ in $(seq $REQUESTS_MAX); do
    printf '%(%T)T %s\n' -1 "$1 $(request "$1" || true)" >>requests
    if [ -e stop ]; then return; fi
    sleep 1
  done
  echo 'the client has ended early' >>requests
}

# Runs a command under traffic that does not enter through MACHINE, until the site is healthy again.
# More failures than allowed are added to the file `failed`, so that one run shows all of them.
# usage: [allowed=COUNT] counted MACHINE COMMAND...
counted() {
  local url clients=() failures
  step "${*:2}"
  rm -f stop requests
  for url in $(urls "$1"); do
    repeat_request "$url" &
    clients+=($!)
  done
  "${@:2}"
  wait_until_healthy
  touch stop
  wait "${clients[@]}"

  failures=$(grep -cv ' web$' requests || true)
  echo "$failures of $(wc -l <requests) requests failed"
  grep -v -m 20 ' web$' requests || true
  if [ "$failures" -gt "${allowed:-0}" ]; then echo "$failures requests failed: ${*:2}" >>failed; fi
}
