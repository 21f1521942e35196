serve
# answers CODE PATTERN METHOD PATH [CURL OPTION]...
answers() { exits 0 "$2.*$1\$" api "${@:3}"; }
create() { answers "$1" "$2" POST "/containers/create?name=${4:-}" -d "$3"; }

answers 400 'too new' GET /v1.99/version
answers 404 'page not found' GET /nothing
answers 404 'No such container' GET /containers/..%2f..%2fetc/json
answers 400 'invalid filter' GET '/containers/json?filters=%7B'
create 400 'invalid JSON' '{"Image": '
create 400 'invalid JSON' '{"Image": "busybox", "Cmd": 5}'
create 400 'invalid JSON' "$(printf '[%.0s' {1..10000})"
create 404 'No such image' '{"Image": "missing"}'
create 400 'port' '{"Image": "busybox", "HostConfig": {"PortBindings": {"80/tcp": [{"HostPort": "70000"}]}}}'
create 400 'Memory' '{"Image": "busybox", "HostConfig": {"Memory": -5}}'
create 201 Id '{"image": "busybox", "cmd": "yes", "OpenStdin": true}' noisy
create 409 'already in use' '{"Image": "busybox"}' noisy
answers 304 '' POST /containers/noisy/stop
answers 409 'not running' POST /containers/noisy/exec -d '{"Cmd": ["true"]}'
answers 400 'not a tar' POST /build -d 'no archive'
answers 200 errorDetail POST /images/load -d 'no archive'
answers 201 Id POST /networks/create -d '{"Name": "a", "IPAM": {"Config": [{"Subnet": "10.99.0.0/24"}]}}'
answers 403 overlap POST /networks/create -d '{"Name": "b", "IPAM": {"Config": [{"Subnet": "10.99.0.128/25"}]}}'
answers 409 'already exists' POST /networks/create -d '{"Name": "a"}'

# Huge bodies are not held in memory. Only growth counts: most of the total is the binary's pages, which vary with the page cache.
peak() { awk '$1 == "VmHWM:" { print $2 }' /proc/$service/status; }
before=$(peak)
head -c 30000000 /dev/zero | answers 413 larger POST /containers/create -T -
head -c 200000000 /dev/zero | api POST /build -T - > /dev/null
grown=$(($(peak) - before))
((grown < 50000)) || fail "the service grew by $grown kB"

# Clients that vanish leave no descriptor, process or file.
descriptors() { find /proc/$service/fd -mindepth 1 \( -lname 'pipe:*' -o -lname '*inotify' -o -lname '*/engine/*' \) | wc -l; }
sockets() { find /proc/$service/fd -lname 'socket:*' | wc -l; }
docker run -d --name idle busybox sh -c "$IDLE"
idle=$(descriptors)
clients=()
vanishing() { "$DOCKER" "$@" >> clients.log 2>&1 & clients+=($!); }
vanishing attach --no-stdin idle
vanishing logs -f idle
vanishing wait idle
vanishing events
vanishing exec -t idle sleep 601
mkdir context
printf 'FROM busybox\nRUN echo building && sleep 602\n' > context/Dockerfile
vanishing build context
# This one waits for a start that never comes.
api POST '/containers/noisy/attach?stream=1&stdout=1' --max-time 1 2> /dev/null || true
eventually $'\nbuilding' cat clients.log
eventually 'sleep 601' c top idle
kill -9 "${clients[@]}"
eventually '^0$' pgrep -fc '^sleep 60[12]'
eventually "^$idle\$" descriptors
eventually '^[1-5]$' sockets
eventually '^$' find "$DATA/node/images" -name '*upload*' -o -name '*context*'

# A client that stops reading and then vanishes does not hold the container up.
"$DOCKER" start -a noisy | head -c 1000 > /dev/null
docker rm -f noisy idle
prints '' traces
