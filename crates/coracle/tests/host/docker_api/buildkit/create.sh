# No package has buildkitd, so the builder's container passes its connections on to the BuildKit in dockerd.
TEST_INTEGRATION_USE_SNAPSHOTTER=1 "$FILES/../../../../../scripts/dockerd" dockerd /run/dockerd.sock >dockerd.log 2>&1 &
dockerd=$!
trap 'kill $dockerd; wait $dockerd' EXIT
SOCKET=/run/dockerd.sock eventually OK200 api GET /_ping
DOCKER_HOST=unix:///run/dockerd.sock busybox nc -ll -p 1234 -e "$PLUGIN" --builder default dial-stdio &

printf '#!/bin/sh\n[ "$1" != dial-stdio ] || exec busybox nc 127.0.0.1 1234\n' >app/buildctl
dockerfile 'COPY --chmod=755 buildctl /bin/' 'ENTRYPOINT ["sh", "-c", "exec sleep 900"]'
build -t 127.0.0.1:1/buildkit
docker buildx create --use --name own --driver-opt image=127.0.0.1:1/buildkit,network=host

printf 'FROM scratch\nCOPY buildctl /\n' >app/Dockerfile
docker buildx build --platform linux/amd64,linux/arm64 --provenance true -o type=oci,dest=image.tar app
exits 0 'amd64.*arm64.*attestation-manifest' skopeo inspect --raw oci-archive:image.tar
prints true field buildx_buildkit_own0 .State.Running

docker buildx rm own
prints '' c ps -aq
prints '' c volume ls -q

# Removes the cgroup /docker/buildx, which buildx names as its builders' parent.
c reset --keep-engine=false --yes
