set -Eeu
trap 'echo "FAILED: $BASH_COMMAND"' ERR

# c COMMAND ARGUMENTS: coracle on the machine's data directory.
c() {
    case $1 in
        volume | image | container | network | system) "$CORACLE" "$1" "$2" --data-dir "$DATA" "${@:3}" ;;
        *) "$CORACLE" "$1" --data-dir "$DATA" "${@:2}" ;;
    esac
}
fail() { echo "FAILED: $*"; exit 1; }
# prints TEXT COMMAND: it succeeds with exactly this output.
prints() {
    local output
    output=$("${@:2}") || fail "${*:2}: exit code $?: $output"
    [[ $output == "$1" ]] || fail "${*:2}: expected '$1', got '$output'"
}
# exits CODE PATTERN COMMAND: it exits with this code, and its output and errors match.
exits() {
    local output code=0
    output=$("${@:3}" 2>&1) || code=$?
    [[ $code == "$1" && $output =~ $2 ]] || fail "${*:3}: expected $1 and /$2/, got $code and '$output'"
}
# eventually PATTERN COMMAND
eventually() {
    local output deadline=$((SECONDS + 120))
    until output=$("${@:2}" 2>&1 || true); [[ $output =~ $1 ]]; do
        ((SECONDS < deadline)) || fail "${*:2}: expected /$1/, got '$output'"
        sleep 0.1
    done
}
field() { c inspect --format "{{$2}}" "$1"; }
get() { curl -sS --max-time 20 "$@"; }
cgroups() { for dir in /run/coracle-engine-*; do find /sys/fs/cgroup/{,*/}"${dir##*/}" -type d 2>/dev/null || true; done; }
# What containers have added to the machine, apart from the bridge and its table.
traces() {
    cgroups | grep -E '/[0-9a-f]{64}' || true
    ip -o link | grep -o 'core[0-9a-f]*' || true
    nft list tables | grep -- -ports- || true
    grep -F "$DATA/" /proc/mounts || true
    # shellcheck disable=SC2010 # the names are plain
    ls "$DATA/engine/containers" "$DATA/node/images/leases" | grep -E '^[0-9a-f]{64}' || true
}
# attach NAME PREFIX: a link to a machine at PREFIX.2, whose router is this host.
attach() {
    ip netns add "$1"
    ip link add "$1" up type veth peer name eth0 netns "$1"
    ip address add "$2.1/24" dev "$1"
    ip -n "$1" address add "$2.2/24" dev eth0
    ip -n "$1" link set eth0 up
    ip -n "$1" route add default via "$2.1"
}
on() { nsenter --net="/run/netns/$1" "${@:2}"; }
reaches() { if on "$1" busybox ping -c 1 -W 1 "$2" > /dev/null; then echo yes; else echo no; fi; }
# A first process that exits on SIGTERM.
IDLE='trap "exit 0" TERM; echo ready; while :; do sleep 600 & wait; done'

load() { c load -i layout > /dev/null; }

