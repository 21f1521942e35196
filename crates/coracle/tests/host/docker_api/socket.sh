as_user() { setpriv --reuid 65534 --regid "$1" --clear-groups curl -sS --unix-socket "$SOCKET" http://docker/_ping; }
service_at() { "$CORACLE" system service --data-dir "$DATA" "$@"; }

# This machine has a /run of its own.
exits 1 "Docker's own socket" service_at unix:///run/docker.sock
exits 125 'only on a Unix socket' service_at tcp://127.0.0.1:2375
serve
exits 1 'another process is listening' service_at "$SOCKET"
exits 7 '' as_user 4321
kill $service
wait $service
[[ ! -e $SOCKET ]]
echo 'registry-miror: []' > typo.yaml
CORACLE_CONFIG=$PWD/typo.yaml serve --group 4321
exits 0 'WARNING: .*unknown key "registry-miror"' docker info
prints OK as_user 4321
exits 7 '' as_user 4322
kill $service
wait $service

# With a socket from systemd, the service exits when it is idle, and its containers stay.
systemd-socket-activate -l "$SOCKET" "$CORACLE" system service --data-dir "$DATA" --time 1 &
service=$!
eventually socket stat -c %F "$SOCKET"
docker run -d --name idle busybox sh -c "$IDLE"
wait $service
prints running field idle .State.Status

# `up` starts a process at the first connection, and again if that dies.
"$CORACLE" up --data-dir "$DATA" --docker-socket "$SOCKET" > up.log 2>&1 &
cluster=$!
eventually "DOCKER_HOST=unix://$SOCKET" cat up.log
prints '' api_processes
prints idle docker ps --format '{{.Names}}'
kill -9 "$(api_processes)"
prints idle docker rm -f idle
kill $cluster
wait $cluster
eventually '^$' api_processes
[[ ! -e $SOCKET ]]
