build_base
mkdir -p other app/src
lock=--mount=type=cache,target=/cache,sharing=locked
echo "FROM base
RUN --network=none $lock touch /cache/held; while [ -e /cache/held ]; do sleep 0.1; done" >other/Dockerfile
echo "FROM base
RUN --network=none $lock --mount=source=src,target=/src cp /src/code /built
COPY src/code /copied
COPY --from=named code /named" >app/Dockerfile
echo release >app/src/code

# The second build has read the file, and waits for the first one's lock, when the file is saved.
is_held() { [ -n "$(find "$STORE/cache/mounts" -name held)" ]; }
coracle build -q other &
eventually is_held
coracle build -q -t app:1 --build-context named=app/src app &
eventually grep -q -- "-> .*:$(stat -c %i "$STORE/lock") " /proc/locks
echo experiment >app/src/code
find "$STORE/cache/mounts" -name held -delete
wait
equal "$(in_image app:1 'cat built copied named' | xargs)" 'release release release'

echo release >app/src/code
coracle build -q -t app:2 --build-context named=app/src app
equal "$(in_image app:2 'cat built')" release
