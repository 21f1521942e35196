# Only what a step reads is sent, and only once.
mkdir app/src app/unused other
head -c 3MB /dev/zero | tee app/src/large app/src/größer >app/unused/large
echo one >app/src/code
echo src/größer >app/.dockerignore
chmod 4750 app/src/code
ln app/src/code app/src/second
ln -s src app/link
dockerfile 'COPY link /src' 'RUN echo said $(cat /src/second)'
exits 0 'transferring context: 3.00MB.*said one.*naming to docker.io/library/app:latest' build --iidfile id
prints 'code large second 4750 2' within app 'echo $(ls /src) $(stat -c "%a %h" /src/code)'
exits 0 "CACHED.*CACHED.*writing image $(cat id)" build
echo two >app/src/code
exits 0 'transferring context: 4B.*said two' build

# A Dockerfile's own rules bring files back, and a mount without a target is at the working directory.
printf 'FROM busybox\nWORKDIR /w\nRUN --mount=source=src test -e größer -a ! -e large\n' >other/my.Dockerfile
echo src/large >other/my.Dockerfile.dockerignore
build -f other/my.Dockerfile
c build --no-cache -f other/my.Dockerfile app

echo named >other/file
dockerfile 'ARG WORD' 'COPY --from=files file /' 'COPY --from=image /bin/busybox /copy' \
    'RUN echo $WORD $(cat /file) $(ulimit -n) $(grep -c "\.1.gateway" /etc/hosts) >/seen'
build --build-context files=other --build-context image=docker-image://busybox --build-arg WORD=hello \
    --ulimit nofile=99 --add-host gateway:host-gateway --label a=b
prints 'hello named 99 1' within app 'cat /seen'
prints b field app .Config.Labels.a

dockerfile 'COPY src/code /'
tar -cz -C app . | docker build -t piped -
prints two within piped 'cat /code'
tar -c -C app . >context.tar
exits 0 'moby.buildkit.trace.*moby.image.id' api POST '/build?version=2&t=posted' --data-binary @context.tar
prints two within posted 'cat /code'

# A secret is in no layer, log or cache key.
dockerfile 'RUN --mount=type=secret,id=token,required --mount=type=secret,id=absent wc -c /run/secrets/* >/seen'
exits 1 'the secret token is required' build
TOKEN=hunter2 build --secret id=token,env=TOKEN >log 2>&1
prints '7 /run/secrets/token' within app 'cat /seen'
exits 1 '^$' grep -rl hunter2 log "$DATA"
TOKEN=other exits 0 CACHED build --secret id=token,env=TOKEN

# The host's ssh-add lists the client's key from within a step.
ssh-keygen -q -t ed25519 -N '' -f key
mkdir app/ssh
ldd /usr/bin/ssh-add | grep -o '/[^ ]*' | xargs cp -t app/ssh /usr/bin/ssh-add
dockerfile 'RUN --mount=type=ssh,required --mount=type=ssh,id=absent --mount=source=ssh,target=/s /s/ld-* --library-path /s /s/ssh-add -L >/seen'
exits 1 'the SSH agent default is required' build
build --ssh default=key
prints "$(cut -d ' ' -f 2 key.pub)" within app 'cut -d " " -f 2 /seen'

# --no-cache empties a cache mount once, and both commands take proxies from the client's configuration.
echo '{"proxies": {"default": {"ftpProxy": "proxy.invalid"}}}' >"$DOCKER_CONFIG/config.json"
count='RUN --mount=type=cache,target=/c echo $FTP_PROXY >>/c/runs; cp /c/runs /'
dockerfile "$count" "$count"
for program in docker c; do
    $program build --no-cache -t app app
    prints 'proxy.invalid proxy.invalid' within app 'echo $(cat /runs)'
done

exits 0 'default.*running' docker buildx ls
exits 0 'Total:.*MB' docker buildx du
eventually '^$' ls "$STORE/tmp"
docker builder prune -af
prints '' ls "$STORE/cache/mounts"

# A checkout gives files the same time, also in two contexts of the same name.
git init -q repo
git -C repo -c user.name=a -c user.email=a@example.com commit -q --allow-empty -m first
dockerfile 'COPY name /'
# twins DIRECTORY BYTES [FLAG]
twins() {
    for name in a b; do
        mkdir -p $1/$name/src
        echo $name >$1/$name/src/name
        truncate -s $2 $1/$name/src/name
        touch -r app/Dockerfile $1/$name/src/name
        docker build -t app -f app/Dockerfile "${@:3}" $1/$name/src
    done
    prints b within app 'head -n 1 /name'
}
twins repo 1MB
twins small 2
twins large 1MB --no-cache
