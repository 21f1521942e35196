# Testcontainers' reaper, Ryuk, has no package. This stand-in acknowledges what the clients register, and removes nothing.
serve
export TESTCONTAINERS_RYUK_CONTAINER_PRIVILEGED=false TESTCONTAINERS_CHECKS_DISABLE=true TESTCONTAINERS_SESSION_ID=1 HOME=$PWD
TESTCONTAINERS_RYUK_CONTAINER_IMAGE=$("$TOOLS/clients/testcontainers-go" reaper)
export TESTCONTAINERS_RYUK_CONTAINER_IMAGE
c build -q -t "$TESTCONTAINERS_RYUK_CONTAINER_IMAGE" - << 'DOCKERFILE'
FROM busybox
COPY --chmod=755 <<SCRIPT /acknowledge
#!/bin/sh
while read -r filter; do echo ACK; done
SCRIPT
CMD nc -ll -p 8080 -e /acknowledge & until netstat -ltn | grep -q :8080; do sleep 0.1; done; echo Started; wait
DOCKERFILE
names() { docker ps -a --format '{{.Names}}' | sort | xargs; }

"$TOOLS/clients/testcontainers-go"
exits 0 '^reaper_[0-9a-f]+ shared$' names
docker ps -q | xargs "$DOCKER" rm -f

JAVA_TOOL_OPTIONS=-Duser.home=$PWD "$TOOLS/clients/testcontainers-java"
exits 0 '^(testcontainers-ryuk-[0-9a-f-]+)?$' names
# The Go library leaves this network to the reaper.
exits 0 '^(reaper_default)?$' docker network ls --format '{{.Name}}' -f type=custom
