# Runs the rows of a table against one engine, in namespaces of its own, and writes what each prints to DIRECTORY/out.
# usage: record.sh coracle|dockerd TABLE DIRECTORY
set -u
HERE=$(realpath "$(dirname "$0")")
engine=$1 table=$2 directory=$3
export DOCKER_HOST=unix:///run/api.sock DOCKER_CONFIG=/run/work/config DOCKER_API_VERSION=1.45 DOCKER_BUILDKIT=0 LC_ALL=C TZ=UTC

# Both engines see the same paths, and a host whose only name server is on its own address.
mkdir -p "$directory"/{out,work} /run/work
mount --bind "$directory/work" /run/work
mount --make-shared /run/work
cd /run/work
printf 'nameserver 192.0.2.10\nsearch host.test\noptions timeout:9\n' > resolv.conf
mount --bind resolv.conf /etc/resolv.conf
dnsmasq --conf-file=/dev/null --no-resolv --no-hosts --pid-file= --bind-interfaces --listen-address 192.0.2.10 \
    --host-record=outside.test,192.0.2.77 --local=/#/

if [[ $engine == dockerd ]]; then
    "$HERE/../../../../../../scripts/dockerd" "$directory/data" /run/api.sock 2> >(grep -Ev 'level=info|Handler for' >&2) &
else
    "$CORACLE" system service --data-dir "$directory/data" /run/api.sock &
fi
service=$!

docker() {
    # The client would ask for an image of Docker Hub after any 404.
    [[ $1 != run && $1 != create ]] || set -- "$1" --pull never "${@:2}"
    timeout 120 "$TOOLS/docker-cli/usr/bin/docker" "$@"
}
compose() { timeout 300 "$TOOLS/conda-forge/bin/docker-compose" --progress quiet --project-directory . -f "$HERE/compose.yaml" "$@"; }
request() { curl -sS --max-time 120 --unix-socket /run/api.sock -X "$1" "http://docker/v1.45$2" ${3:+--json "$3"} "${@:4}"; }
# api METHOD PATH [BODY]: prints the status code, and the body unless it is an error's message.
api() { request "$1" "$2" "${3:-}" -o /run/body -w '%{http_code}\n' | tee /run/status; grep -q '^[345]' /run/status || cat /run/body; }
# create HOST-CONFIG [CONFIG]: the status code of a new container's request.
create() { request POST /containers/create "{\"Image\":\"box\",${2:+$2,}\"HostConfig\":{$1}}" -o /dev/null -w '%{http_code}\n'; }
# try FLAG... IMAGE COMMAND...: runs a container, and describes it.
try() { docker run --name try "$@"; echo "exit code $?"; request GET /containers/try/json; request DELETE '/containers/try?v=1' > /dev/null; }
# idle NAME FLAG...: starts a container that serves /etc on port 80.
idle() { must docker run -d --init --name "$@" box serve && must await docker exec "$1" test -e /dev/ready; }
await() { local end=$((SECONDS + 120)); until "$@" &> /dev/null; do ((SECONDS < end)) || return; sleep 0.1; done; }
# must COMMAND: later rows depend on it, so it is a difference even if it fails with both engines.
must() { "$@" || { echo "failed with $engine: $*"; false; }; }
is() { [[ $(docker inspect -f "{{$2}}" "$1") == "$3" ]]; }
get() { curl -fsS --max-time 60 "http://$1/group"; }
# syscalls FLAG...: what Docker's default seccomp profile, given as a file, does with each system call.
syscalls() {
    [[ -e syscalls ]] || must cc -static -Wall -Wextra -Werror -o syscalls "$HERE/syscalls.c"
    must docker run --rm --network none --security-opt "seccomp=$TOOLS/docker-seccomp.json" -v "$PWD/syscalls:/syscalls" "$@" box /syscalls
}
remove_all() { docker ps -aq | xargs -r "$TOOLS/docker-cli/usr/bin/docker" rm -fv > /dev/null; }

mkdir -p root/{bin,etc,tmp,root,seed}
cp /bin/busybox root/bin/
root/bin/busybox --list | grep -vx busybox | xargs -I {} ln -s busybox root/bin/{}
install "$HERE/see.sh" root/bin/see
printf '#!/bin/sh\nhttpd -h /etc; touch /dev/ready; exec sleep 900\n' | install /dev/stdin root/bin/serve
printf 'root:x:0:0::/root:/bin/sh\napp:x:1000:1001::/tmp:/bin/sh\n' > root/etc/passwd
printf 'root:x:0:\napp:x:1001:\naudio:x:29:app\n' > root/etc/group
echo seed > root/seed/file
chown -R 1000:1001 root/seed
await request GET /_ping && tar -cC root . | docker import -c 'CMD ["sh"]' -c 'ENV PATH=/bin' - box || exit

number=0
while IFS= read -r row; do
    number=$((number + 1))
    [[ $row && $row != '#'* ]] || continue
    { eval "$row"; printf '\nexit code %s\n' $?; } < /dev/null > "$directory/out/$number" 2> "$directory/out/$number.errors"
done < "$table"

remove_all
kill $service
wait $service
[[ $engine == dockerd ]] || "$CORACLE" reset --keep-engine=false --yes --data-dir "$directory/data"
