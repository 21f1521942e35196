# Machines made of namespaces, on a switch (192.0.2.0/24) that has no route to the host or to the Internet.
# They end with the script, and all their files are below $work.

lib=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
declare -A holders=() inits=()

# usage: machine NAME LAST-BYTE-OF-ITS-ADDRESS
machine() {
  local port=port$((++ports))
  boot "$1"
  ip link add "$port" netns "${inits[switch]}" type veth peer name eth0 netns "${inits[$1]}"
  on switch "ip link set $port up master switch"
  on "$1" "ip link set eth0 up; ip address add 192.0.2.$2/24 dev eth0; ip route add default via 192.0.2.1"
}

# Runs a line of Bash in the example's directory, without the caller's variables.
# usage: on MACHINE LINE
on() {
  nsenter --target "${inits[$1]}" --net --mount --uts --ipc --pid \
    env -i --chdir "$PWD" PATH="$work/bin:$PATH" HOME="$work/$1" TMPDIR="$work/$1/tmp" \
    bash --norc -eu -c "$2" </dev/null
}

# Kills all processes of a machine, and removes its cgroups and files.
# usage: destroy MACHINE
destroy() {
  local instance cgroup
  # The holder returns once the last process of the machine has gone.
  pkill -KILL --parent "${holders[$1]}" || kill -KILL "${holders[$1]}" 2>/dev/null || true
  wait "${holders[$1]}" 2>/dev/null || true
  unset "holders[$1]"

  for instance in "$work/$1"/run/coracle-????????*; do
    for cgroup in /sys/fs/cgroup/{,*/}"${instance##*/}"; do
      if [ -d "$cgroup" ]; then retry find "$cgroup" -depth -type d -delete || echo "failed to remove $cgroup" >&2; fi
    done
  done
  rm -rf --one-file-system "${work:?}/$1"
}

boot() {
  mkdir "$work/$1"
  setpriv --pdeathsig KILL unshare --net --mount --uts --ipc --pid --mount-proc --kill-child \
    "$lib/boot.sh" "$work/$1" &>"$work/$1/boot.log" &
  holders[$1]=$!
  until [ -e "$work/$1/booted" ]; do
    kill -0 "${holders[$1]}" 2>/dev/null || fail "cannot create the namespaces of a machine"
    sleep 0.05
  done
  inits[$1]=$(pgrep --parent "${holders[$1]}")
}

clean_up() {
  local name
  trap '' INT TERM HUP PIPE
  for name in "${!holders[@]}"; do destroy "$name"; done
  rm -rf --one-file-system "$work"
}

# Makes $work and the switch. On each machine, `coracle` and `kubectl` are BINARY.
# usage: create_site BINARY
create_site() {
  work=$(mktemp -d "$(realpath "${TMPDIR:-/var/tmp}")/coracle-example.XXXXXX")
  ports=0
  trap clean_up EXIT
  trap 'exit 130' INT TERM HUP PIPE

  mkdir "$work/bin"
  ln -s "$1" "$work/bin/coracle"
  ln -s "$1" "$work/bin/kubectl"
  boot switch
  on switch "ip link add switch up type bridge; ip address add 192.0.2.1/24 dev switch"
}
