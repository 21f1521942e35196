# shellcheck shell=bash
# The helpers of the scripts beside this file.
trap 'echo "failed: $BASH_COMMAND"' ERR

kubectl() { coracle kubectl "$@"; }

# The command succeeds and prints a text. usage: says TEXT COMMAND...
says() { exits 0 "$@"; }

# usage: exits CODE TEXT COMMAND...
exits() {
  local code=0 output
  output=$("${@:3}" 2>&1) || code=$?
  if [[ $code == "$1" && $output == *"$2"* ]]; then return; fi
  echo "${*:3}: expected code $1 and '$2', got $code and: $output"
  return 1
}

# Waits until a command succeeds.
eventually() {
  local deadline=$((SECONDS + 180))
  until "$@" >/dev/null 2>&1; do
    if ((SECONDS > deadline)); then
      "$@"
      return
    fi
    sleep 0.5
  done
}
