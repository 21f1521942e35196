# Files that are saved during a step do not enter that build.
dockerfile 'COPY lock /' 'RUN --mount=type=cache,target=/c touch /c/held; while [ -e /c/held ]; do sleep 0.1; done' 'COPY code /'
echo release | tee app/lock >app/code
build &
eventually /held find "$STORE/cache/mounts" -name held
echo experiment | tee app/lock >app/code
find "$STORE/cache/mounts" -name held -delete
wait $!
prints 'release release' within app 'echo $(cat /lock /code)'

dockerfile 'COPY . /app'
echo start >app/log
timeout 120 sh -c 'while :; do printf . >>app/log; done' &
build
kill $!
prints start within app 'head -n 1 /app/log'

mkdir app/dir
ln -s ../code app/dir/l
dockerfile 'COPY dir/[l] /x/'
build --cache-to type=inline
prints experiment within app 'cat /x/l'
docker builder prune -af
exits 0 CACHED build --cache-from app
