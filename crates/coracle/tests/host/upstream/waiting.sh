# Waits for commands and checks their output.

# usage: soon COMMAND... ; runs it until it succeeds
soon() {
  local end=$((SECONDS + ${PATIENCE_SECONDS:-180})) output
  until output=$("$@" 2>&1); do
    if [ $SECONDS -gt $end ]; then
      echo "gave up waiting for: $*: $output"
      return 1
    fi
    sleep "${POLL_SECONDS:-0.5}"
  done
}

# usage: prints PATTERN COMMAND...
prints() {
  local output
  output=$("${@:2}" 2>&1) || true
  # shellcheck disable=SC2053 # the expected text is a pattern
  [[ $output == $1 ]] || { echo "not $1: $output" && return 1; }
}

step() { echo "== $SECONDS s: $1"; }
