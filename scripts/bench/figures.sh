# shellcheck shell=bash
# Sourced by the benchmarks. They print samples, of which `cargo xtask bench` makes medians, ranges and ratios.

# Coracle must neither read this machine's /etc/coracle/config.yaml nor write its /etc/kubernetes/admin.conf.
export CORACLE_CONFIG='' CORACLE_ADMIN_CONF=''

# Prints one sample of Coracle, or of the peer that is named. In a unit that ends in "/s", more is better.
# usage: figure NAME VALUE UNIT [PEER]
figure() {
  if [ -z "$2" ]; then
    echo "no value for \"$1\"" >&2
    return 1
  fi
  printf '%s\t%s\t%s%s\n' "$1" "$2" "$3" "${4:+$'\t'$4}"
}

# Prints the milliseconds since an earlier value of $EPOCHREALTIME.
milliseconds_since() { awk "BEGIN { print 1000 * ($EPOCHREALTIME - $1) }"; }

# Prints the milliseconds that a command takes, and its output only if it fails.
took() {
  local begin=$EPOCHREALTIME
  "$@" >output 2>&1 || { cat output >&2 && return 1; }
  milliseconds_since "$begin"
}

# Prints the milliseconds of CPU that the whole machine has used. That includes daemons, their children and the kernel.
machine_cpu() {
  local user nice system irq softirq
  read -r _ user nice system _ _ irq softirq _ </proc/stat
  echo $((10 * (user + nice + system + irq + softirq)))
}

# Begins a measurement.
start_clock() { clock_cpu=$(machine_cpu) clock_wall=$EPOCHREALTIME; }

# Ends a measurement, and sets $wall and $cpu to its milliseconds.
stop_clock() {
  local now=$EPOCHREALTIME
  cpu=$(($(machine_cpu) - clock_cpu))
  wall=$(awk "BEGIN { print 1000 * ($now - $clock_wall) }")
}

# Prints a sample with the $wall and $cpu of its measurement, which show whether a peer has worked or waited.
# A peer's times and rates need this form. usage: clocked_figure NAME VALUE UNIT [PEER]
clocked_figure() {
  if [ -n "${4:-}" ]; then figure "$1" "$2" "$3" "$4"$'\t'"$wall"$'\t'"$cpu"; else figure "$@"; fi
}

# Prints the time of a command as a sample, and its output only if it fails. usage: timed_figure NAME PEER COMMAND...
timed_figure() {
  start_clock
  "${@:3}" >output 2>&1 || { cat output >&2 && return 1; }
  stop_clock
  clocked_figure "$1" "$wall" ms "$2"
}

# Prints the user and system time of processes, in hundredths of a second. usage: cpu_ticks PID...
cpu_ticks() {
  for pid; do sed 's/.*) //' "/proc/$pid/stat"; done | awk '{ sum += $12 + $13 } END { print sum }'
}

# Makes programs start as after a reboot. A file that was just written is cached in large pages, which count whole once
# a byte of them is used.
evict() {
  sync "$@"
  for file in "$@"; do dd if="$file" iflag=nocache count=0 status=none; done
}

# Prints the name of that peer, with its version.
containerd_name() { containerd --version | awk '{ sub(/[+~].*/, "", $3); print "containerd", $3 }'; }
