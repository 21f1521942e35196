unset DOCKER_BUILDKIT
export BUILDKIT_PROGRESS=plain PATH=${DOCKER%/*}:$PATH
PLUGIN=$TOOLS/$BUILDX/usr/libexec/docker/cli-plugins/docker-buildx
STORE=$DATA/node/images
mkdir -p "$DOCKER_CONFIG/cli-plugins" app
ln -s "$PLUGIN" "$CORACLE_COMPOSE" "$DOCKER_CONFIG/cli-plugins/"

# dockerfile INSTRUCTION...: those after FROM.
dockerfile() { printf '%s\n' 'FROM busybox' "$@" >app/Dockerfile; }
build() { docker build -t app "$@" app; }
# within IMAGE SCRIPT
within() { c run --rm --network none "$1" sh -ec "$2"; }
serve
