# The commands in the rows that builds.py generates.
REGISTRY=127.0.0.1:5000
mkdir -p "$DOCKER_CONFIG/cli-plugins"
ln -s "$TOOLS/buildx-old/usr/libexec/docker/cli-plugins/docker-buildx" "$DOCKER_CONFIG/cli-plugins/"
echo "{version: 0.1, storage: {inmemory: {}}, http: {addr: '$REGISTRY'}}" > registry.yaml
(docker-registry serve registry.yaml &> /dev/null &)
must await curl -f "http://$REGISTRY/v2/"

build() { DOCKER_BUILDKIT=1 must docker build -q --network none "$@" > /dev/null; }
# start SEED: enters a new context.
start() {
    mkdir -p "/run/work/seed$1"/{src/deep,links}
    cd "/run/work/seed$1" || return
    echo 0 | tee lock src/main src/deep/a.txt > src/b.txt
    ln -s ../lock links/l
    tar -cf files.tar src lock
    BASE=$REGISTRY/base$1 APP=$REGISTRY/app$1
}
# base VERSION: builds a base under its local tag.
base() { printf 'FROM box\nWORKDIR /w\nENV FILE=lock\nRUN echo %s > base\n' "$1" | build -t "$BASE" -; }
# publish NAME: moves an image to the registry.
publish() { must docker push -q "$1" && must docker rmi "$1" > /dev/null; }
dockerfile() { printf '%s\n' "FROM $BASE AS first" 'COPY src/main .' 'RUN cat base main > made' "FROM $BASE" "$@" > Dockerfile; }
# show NAME: prints the files and the configuration of an image, and all tags.
show() {
    must docker run --rm --network none "$1" sh -c \
        'find /w | sort | xargs stat -c "%N %F %a %u:%g"; find /w -type f ! -name "*.tar" | sort | xargs grep ""'
    docker image inspect -f '{{with .Config}}{{.Env}} {{.Cmd}} {{.WorkingDir}} {{range .Labels}}{{.}}{{end}}{{end}}' "$1"
    docker images --format '{{.Repository}}:{{.Tag}}' | grep -v none | sort
}
