build_base
mkdir -p app/{src/c/d,skip} other www
echo a >app/a
echo one >app/src/one.txt
echo two >app/src/c/d/two.txt
echo log >app/src/c/d/two.log
echo skip >app/skip/file
echo other >other/file
chmod 600 app/a
ln -s /src/one.txt app/absolute
# usage: build INSTRUCTIONS FLAGS...     Writes the files of the last stage to `out`.
build() { printf '%b\n' "$1" >app/Dockerfile; rm -rf out; coracle build -o out "${@:2}" app; }
files() { (cd out; find . -type f -printf '%P\n' | LC_ALL=C sort | xargs); }

build '# syntax=mirror.example:5000/docker/dockerfile:1
FROM scratch
EXPOSE 8080:80
COPY ../a absolute /up/
COPY --exclude=skip --exclude=**/*.log --exclude=Dockerfile . /x/
COPY --parents ./a src/./**/*.txt /y/
COPY --chmod=u=rwX,go=rX a /mode
COPY none* /empty/'
equal "$(files)" 'mode up/a up/absolute x/a x/src/c/d/two.txt x/src/one.txt y/a y/c/d/two.txt y/one.txt'
equal "$(stat -c %a out/mode out/empty | xargs) $(cat out/up/absolute)" '644 755 one'
equal "$(coracle images -q | sort -u | wc -l)" 1
fails_with '--parents does not follow the symlink' build 'FROM base AS a\nRUN touch /lib/x\nFROM scratch\nCOPY --parents --from=a /lib/x /'
build 'FROM base\nRUN test $(ulimit -n) = 100' --ulimit nofile=100

# Each of two stages waits for the other, and their common step runs once.
meet() { echo "RUN --mount=type=cache,target=/c touch /c/$1 && timeout 100 sh -c 'until [ -e /c/$2 ]; do sleep 0.1; done'"; }
common='RUN --mount=type=cache,target=/c echo x >>/c/count; cp /c/count /count'
build "FROM base AS a\n$common\n$(meet a b)\nFROM base AS b\n$common\n$(meet b a)\nFROM base AS unused\nRUN false
FROM scratch\nCOPY --from=a /count /a\nCOPY --from=b /count /b"
equal "$(cat out/a out/b | xargs)" 'x x'
# A stage that fails stops the others.
fails_with 'Dockerfile:4: process "/bin/sh -c exit 3"' build 'FROM base AS a\nRUN sleep 1000\nFROM base AS b\nRUN exit 3
FROM a\nCOPY --from=b /etc /'
equal "$(ls -A $STORE/tmp)$(pgrep -xf 'sleep 1000' || true)" ''

build 'FROM base AS replaced\nRUN false\nFROM alias:latest AS seeded
RUN --mount=type=cache,from=extra,target=/c cat /c/file >/seed; hostname >/host
FROM replaced\nCOPY --from=extra file /copied\nCOPY --from=seeded /seed /host /' \
  --build-context replaced=other --build-context extra=other --build-context alias=docker-image://base
equal "$(cd out; cat file copied seed host | xargs)" 'other other other buildkitsandbox'

# Git repositories and archives, as sources and as the context.
export GIT_AUTHOR_NAME=a GIT_AUTHOR_EMAIL=a@a.test GIT_COMMITTER_NAME=a GIT_COMMITTER_EMAIL=a@a.test
mkdir -p repo/dir
printf 'FROM scratch\nCOPY version /\n' >repo/dir/Dockerfile
git -C repo init -q
for version in 1 2; do
  echo $version >repo/dir/version
  git -C repo add .
  git -C repo commit -qm $version
  git -C repo tag v$version
done
git clone -q --bare repo www/repo.git
git -C www/repo.git update-server-info
tar -czf www/other.tar.gz -C other file
busybox httpd -f -p 127.0.0.1:8000 -h www &
url=http://127.0.0.1:8000
eventually curl -fso /dev/null $url/other.tar.gz
first=$(git -C repo rev-parse v1)
build "FROM scratch\nADD --checksum=${first:0:8} $url/repo.git#v1:dir /tag\nADD $url/repo.git#$first /commit
ADD --keep-git-dir $url/repo.git /head\nADD --unpack $url/other.tar.gz /unpacked/"
equal "$(cat out/{tag,commit/dir,head/dir}/version out/unpacked/file | xargs) $(ls -A out/commit)" '1 1 2 other dir'
equal "$(git -C out/head describe --tags)" v2
fails_with 'checksum mismatch' build "FROM scratch\nADD --checksum=$first $url/repo.git /"
equal "$(coracle build -q -o - "$url/repo.git#v1:dir" | tar -xO version)" 1

# A stand-in for an SSH agent, which a user other than root reaches.
python3 -c 'import socket
listener = socket.socket(socket.AF_UNIX); listener.bind("agent"); listener.listen(); listener.accept()[0].sendall(b"key")' &
eventually test -S agent
greet='FROM base\nUSER app\nRUN --mount=type=ssh,uid=1000,required [ -S $SSH_AUTH_SOCK -a -w $SSH_AUTH_SOCK ] && touch /tmp/ready && sleep 1000'
fails_with 'the SSH agent default is required' build "$greet"
printf '%b\n' "$greet" >app/Dockerfile
coracle build --ssh default=agent app 2>/dev/null &
builder=$!
find_step() { step=$(pgrep -xf 'sleep 1000'); }
eventually find_step
equal "$(python3 -c 'import socket, sys
client = socket.socket(socket.AF_UNIX); client.connect(sys.argv[1]); print(client.recv(3))' "/proc/$step/root/run/buildkit/ssh_agent.0")" "b'key'"
kill $builder
wait $builder || true

insecure='FROM base\nRUN --security=insecure mount -t tmpfs tmpfs /tmp\nFROM scratch\nCOPY --from=0 /etc/group /'
fails_with '--allow security.insecure' build "$insecure"
build "$insecure" --allow security.insecure

printf 'FROM --platform=$BUILDPLATFORM base AS build\nARG TARGETPLATFORM\nRUN echo $TARGETPLATFORM >/p\nFROM scratch\nCOPY --from=build /p /\n' >app/Dockerfile
SOURCE_DATE_EPOCH=86400 coracle build --platform linux/s390x -t foreign -o type=oci,dest=foreign.tar app
equal "$(skopeo inspect --format '{{.Architecture}} {{.Created.Unix}}' oci-archive:foreign.tar) $(in_image foreign 'cat p')" 's390x 86400 linux/s390x'
fails_with 'is not a tar archive' coracle build -o type=tar,dest=other/file app

# The connection breaks twice in the middle of a layer.
start_registry
python3 -c 'import socket, threading
cuts = [1, 2]
def pipe(source, target):
    total = 0
    try:
        while data := source.recv(65536):
            target.sendall(data); total += len(data)
            if total > 400000 and cuts: print(cuts.pop(), flush=True); source.shutdown(2); break
        target.shutdown(1)
    except OSError: pass
listener = socket.create_server(("127.0.0.1", 5001))
while True:
    ends = listener.accept()[0], socket.create_connection(("127.0.0.1", 5000))
    for pair in ends, ends[::-1]: threading.Thread(target=pipe, args=pair, daemon=True).start()' >cuts &
eventually curl -so /dev/null http://127.0.0.1:5001/v2/
coracle build --push -t 127.0.0.1:5001/app:1 --metadata-file metadata.json - <<<'FROM base'
equal "$(xargs <cuts)" '2 1'
contains "$(cat metadata.json)" "$(skopeo inspect --tls-verify=false --format '{{.Digest}}' "docker://$REGISTRY/app:1")"
fails_with 'a push needs a name' coracle build --push app

# The base of another platform comes from an index, and gets no name that a pod would find.
skopeo --insecure-policy copy -q --dest-tls-verify=false oci-archive:foreign.tar "docker://$REGISTRY/app:foreign"
entry() {
  skopeo inspect --tls-verify=false --raw "docker://$REGISTRY/app:$1" >manifest.json
  printf '{"mediaType": "application/vnd.oci.image.manifest.v1+json", "digest": "sha256:%s", "size": %s, "platform": {"os": "linux", "architecture": "%s"}}' \
    "$(sha256sum <manifest.json | cut -c-64)" "$(wc -c <manifest.json)" "$2"
}
curl -fsX PUT -H 'Content-Type: application/vnd.oci.image.index.v1+json' "http://$REGISTRY/v2/app/manifests/all" \
  -d "{\"schemaVersion\": 2, \"manifests\": [$(entry 1 "$(dpkg --print-architecture)"), $(entry foreign s390x)]}"
build "FROM $REGISTRY/app:all" --platform linux/s390x
equal "$(files) $(coracle images -q $REGISTRY/app:all)" 'p '
fails_with 'no match for platform in manifest: linux/ppc64le' build "FROM $REGISTRY/app:all" --platform linux/ppc64le

# An image that exists only for another platform never passes for this machine's.
here=linux/$(dpkg --print-architecture)
coracle tag foreign $REGISTRY/local
fails_with "the local image $REGISTRY/local is not for $here" build "FROM $REGISTRY/local" --platform "$here"
fails_with "the base image $REGISTRY/app:foreign is for linux/s390x" build "FROM $REGISTRY/app:foreign AS a"$'\nFROM a' --platform "$here"
contains "$(coracle build - <<<"FROM $REGISTRY/local" 2>&1)" "is for linux/s390x, not for $here"
coracle pull $REGISTRY/app:foreign
fails_with 'is for linux/s390x' coracle pull --platform "$here" $REGISTRY/app:foreign
contains "$(coracle create --platform "$here" $REGISTRY/app:foreign true 2>&1 || echo "code $?")" "not for $here"$'\ncode 125'
contains "$(coracle create --platform "$here" --pull never foreign true 2>&1 || echo "code $?")" "not for $here"$'\ncode 125'

# A tag means the platform that was pulled last, but a build takes its own.
native=$(dpkg --print-architecture)
for architecture in s390x "$native" s390x; do
  coracle pull --platform "linux/$architecture" $REGISTRY/app:all
  equal "$(coracle image inspect -f '{{.Architecture}}' $REGISTRY/app:all)" "$architecture"
done
coracle build -t native - <<<"FROM $REGISTRY/app:all"
equal "$(coracle image inspect -f '{{.Architecture}}' native)" "$native"
