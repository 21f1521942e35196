# inside CONTAINER PATH: a request through the socket that the container has.
inside() { get --fail --unix-socket "/proc/$(field "$1" .State.Pid)/root/socket" "http://docker$2"; }
file_of() { c exec "$1" stat -c "$2" /socket; }
serve --group 4321

# Docker's path and the service's own both mean this engine.
c run -d --name first --network none -v "$SOCKET:/socket" busybox sh -c "$IDLE"
docker run -d --name second --network none --mount type=bind,src=/var/run/docker.sock,dst=/socket,ro busybox sh -c "$IDLE"
[[ ! -e /run/docker.sock ]]
prints "$(file_of first %i) 660 4321" file_of second '%i %a %g'
exits 0 '/second.*/first' inside second /containers/json

# It depends neither on the service, nor on the container that was first, nor on the process that answers.
kill $service
wait $service
prints OK inside first /_ping
c stop first
c cp first:/etc/passwd copied
answering() { pgrep -f "docker-api-for-containers $DATA" || true; }
answering | xargs -r kill
eventually '^$' answering
prints OK inside second /_ping
c start first
prints "$(file_of second %i)" file_of first %i

# After the last container, a new socket is served although the process of the old one is still there.
c stop first second
c start first
prints OK inside first /_ping
[[ ! -e $SOCKET ]]

c reset --keep-engine=false --yes
eventually '^$' answering
