# shellcheck shell=bash
# Sourced by most benchmarks, whose first argument is the binary. Restarts the script in namespaces of its own, with
# the address 192.0.2.2, in a temporary directory. Its processes end with it. First installs `programs` and unpacks
# `unpacked`, which are lists of PROGRAM=PACKAGE.
if [ $# -lt 1 ] || [ ! -x "$1" ]; then
  sed -n 's/^# usage/usage/p' "$0" >&2
  exit 2
fi
if [ -z "${CORACLE_BENCH_ISOLATED:-}" ]; then
  # shellcheck source=scripts/packages.sh
  . "$(dirname "$0")/../packages.sh"
  install_programs ${programs:+"${programs[@]}"}
  unpack_programs ${unpacked:+"${unpacked[@]}"}
  CORACLE_BENCH_ISOLATED=1 exec unshare --net --mount --pid --mount-proc --kill-child "$0" "$@"
fi

shopt -s inherit_errexit
# shellcheck source=scripts/bench/figures.sh
. "$(dirname "$0")/figures.sh"
# shellcheck source=crates/testing/testkit/src/private-cni.sh
. "$(dirname "$0")/../../crates/testing/testkit/src/private-cni.sh"
coracle=$(realpath "$1")
work=$(mktemp -d)
cluster=
clean_up() {
  if [ -n "$cluster" ]; then
    kill "$cluster" && wait "$cluster" && "$coracle" reset --yes --data-dir "$work/data" >/dev/null
  fi
  rm -rf "$work"
}
trap clean_up EXIT
cd "$work" || exit
export HOME=$work KUBECONFIG=$work/kubeconfig no_proxy='*'
for dir in /run /var/lib /var/log; do mount -t tmpfs tmpfs $dir; done
ip link set lo up
ip link add eth0 up type veth peer name peer0
ip link set peer0 up
ip address add 192.0.2.2/24 dev eth0
ip route add default via 192.0.2.1

# usage: wait_for SECONDS COMMAND...
wait_for() {
  local deadline=$((SECONDS + $1))
  shift
  until "$@" >/dev/null 2>&1; do
    if [ $SECONDS -ge $deadline ]; then
      echo "timed out: $*" >&2
      return 1
    fi
    sleep 0.02
  done
}

# usage: start_cluster FLAG...
start_cluster() {
  "$coracle" up --data-dir data --listen 127.0.0.1:6443 --kubeconfig kubeconfig "$@" >cluster.log 2>&1 &
  cluster=$!
  wait_for 60 grep -q 'Ready after' cluster.log || { cat cluster.log >&2 && return 1; }
}

# Sets `pids` to all processes of this PID namespace, except the script and the programs of pods.
find_node_processes() {
  local dir name
  pids=()
  for dir in /proc/[0-9]*; do
    if [[ -e $dir/exe && ! $dir/exe -ef /proc/$$/exe ]] && read -r name <"$dir/comm" && [ "$name" != busybox ]; then pids+=("${dir#/proc/}"); fi
  done
}

# Prints the sum of a field of smaps_rollup over `pids`, in MB. usage: memory_of_pids FIELD
memory_of_pids() {
  printf '/proc/%s/smaps_rollup\n' "${pids[@]}" | xargs cat | awk -v "field=$1:" '$1 == field { sum += $2 } END { print sum * 1024 / 1e6 }'
}

# Builds an image that has only /busybox, and sleeps. usage: build_image NAME
build_image() {
  mkdir context
  cp "$(command -v busybox)" context/busybox
  printf 'FROM scratch\nCOPY busybox /\nCMD ["/busybox", "sleep", "3600"]\n' >context/Dockerfile
  "$coracle" build --data-dir data -t "$1" context >/dev/null 2>&1
}

# Writes the contexts `base`, for the image localhost/base, and `app`, which adds $FILES files to that image.
write_build_contexts() {
  mkdir -p base/root/bin app/src
  cp /bin/busybox base/root/bin/
  for applet in sh true cat mkdir; do ln -s busybox "base/root/bin/$applet"; done
  printf 'FROM scratch\nCOPY root /\n' >base/Dockerfile
  for index in $(seq "${FILES:-200}"); do seq "$index" 2000 >"app/src/$index.txt"; done
  cat >app/Dockerfile <<'DOCKERFILE'
FROM localhost/base
WORKDIR /app
COPY src src
RUN cat src/* >all.txt
RUN mkdir /data
ENV MODE=production
CMD ["cat", "all.txt"]
DOCKERFILE
}
