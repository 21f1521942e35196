dockerfile 'RUN echo last $((1 + 1)); exit 3'
exits 1 'last 2.*Dockerfile:2: .*exit code: 3' build
exits 1 'Cannot locate specified Dockerfile: none' build -f app/none
exits 1 'the frontend other/frontend is not supported' build --build-arg BUILDKIT_SYNTAX=other/frontend
exits 1 'raw LLB is not supported' build -f http://127.0.0.1:1/Dockerfile
exits 1 'several platforms.*docker buildx create' build --platform linux/amd64,linux/arm64
exits 1 'docker buildx create' build --sbom true
exits 1 'check are not supported' build --check
exits 1 'tar=false is not supported' build -o type=oci,dest=dir,tar=false
exits 0 'upgrade.*400' api POST /grpc
dockerfile 'RUN --network=host true'
exits 1 'must be allowed' build
exits 0 'no cache is imported' build --allow network.host --cache-from busybox

echo private >outside
ln -s "$PWD/outside" app/absolute
ln -s .. app/up
for source in ../outside absolute up/outside; do
    dockerfile "COPY $source /"
    exits 1 'Dockerfile:2: .*build context' build
done
dockerfile 'COPY . /'
ln -s "$PWD/outside" app/.dockerignore
exits 1 'dockerignore leads through a symlink' build
tar -c -C app . >context.tar
exits 1 'dockerignore leads through a symlink' docker build - <context.tar
rm app/.dockerignore

# This file's content never has the size that the client lists.
touch app/changing
mount --bind /sys/devices/system/cpu/online app/changing
exits 1 '"changing" changed while it was sent' build
umount app/changing

# A client vanishes in a step, which is then neither running nor cached.
dockerfile 'RUN --mount=type=secret,id=slow echo half >/state; test ! -e /run/secrets/slow || sleep 987; echo whole >/state'
"$PLUGIN" build -t lost --secret id=slow,src=outside app >log 2>&1 &
client=$!
eventually '^[0-9]+$' pgrep -xf 'sleep 987'
kill -KILL $client
eventually '^$' pgrep -xf 'sleep 987'
eventually '^$' ls "$STORE/tmp"
eventually '^$' traces
prints '' c images -q lost
build
prints whole within app 'cat /state'
