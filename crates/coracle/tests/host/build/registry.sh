build_base
start_registry
registry=$!
mkdir app
# usage: publish NAME INSTRUCTION [FLAG]... It leaves no local tag.
publish() { printf 'FROM base\n%s\n' "$2" | coracle build -q --push -t "$REGISTRY/$1" "${@:3}" -; coracle rmi "$REGISTRY/$1"; }
build() { coracle build --network none -t app --iidfile id "$@" app 2>&1; }
version() { coracle image inspect -f '{{.Config.Labels.version}}' app; }

# A base follows its registry, unless the user has a tag of that name, which no build moves.
echo "FROM $REGISTRY/base:1" >app/Dockerfile
for version in old patched; do
  publish base:1 "LABEL version=$version"
  build
  equal "$(version) $(coracle images -q $REGISTRY/base)" "$version "
done
publish base:1 'LABEL version=last'
coracle tag app $REGISTRY/base:1
build --pull
equal "$(version)" last
build
equal "$(version)" patched
coracle rmi $REGISTRY/base:1

# Another machine takes the steps from the image, up to the first that has changed.
printf '%s\n' 'RUN true' 'RUN cat /proc/sys/kernel/random/uuid >/random' 'COPY code /' >>app/Dockerfile
echo one >app/code
contains "$(build --cache-from $REGISTRY/app --cache-to type=inline -t $REGISTRY/app)" 'no cache is imported from'
coracle push $REGISTRY/app
first=$(cat id)
elsewhere() { build --data-dir second --cache-from type=registry,ref=$REGISTRY/app --build-arg BUILDKIT_INLINE_CACHE=1 | grep -c CACHED; }
equal "$(elsewhere) $(cat id)" "3 $first"
echo two >app/code
equal "$(elsewhere)" 2
# The older image does not undo a refresh.
build --data-dir second --no-cache --build-arg BUILDKIT_INLINE_CACHE=1
refreshed=$(cat id)
equal "$(elsewhere) $(cat id)" "3 $refreshed"

for types in true:oci false:docker true:oci; do
  coracle build -q -o "type=registry,name=$REGISTRY/types,oci-mediatypes=${types%:*}" app
  equal "$(skopeo inspect --tls-verify=false --raw docker://$REGISTRY/types | grep -o 'vnd\.[a-z]*' | uniq)" "vnd.${types#*:}"
done
fails_with 'no match for platform' coracle pull --platform linux/s390x $REGISTRY/types
fails_with 'docker buildx create' build --platform linux/amd64,linux/arm64

kill $registry
wait $registry || true
coracle image prune -af
contains "$(build)" "warning: using the last known digest of $REGISTRY/base:1"
equal "$(version)" last
fails_with 'failed to pull' build --pull
coracle image prune -af
coracle builder prune -f
equal "$(find $STORE/layers $STORE/blobs/sha256 -mindepth 1)" ''
