#!/bin/sh
# The command `coracle` of a job's steps. The action's cluster belongs to root, so its images are in root's store.
set -eu
dir=$(dirname "$(dirname "$0")")

# Succeeds for the commands of images and containers, which must all use one store.
uses_engine() {
  case ${1:-} in
    build | builder | history | image | images | import | inspect | load | pull | push | rmi | save | tag) ;;
    attach | commit | compose | container | cp | create | diff | events | exec | export | info | kill | logs | network) ;;
    pause | port | ps | rename | restart | rm | run | start | stats | stop | top | unpause | update | volume | wait) ;;
    # The user's clients could not open root's socket.
    system) [ "${2:-}" != service ] ;;
    *) return 1 ;;
  esac
}

# Prints the file that `save` or `export` writes, if any.
archive_of() {
  case "$1 ${2:-}" in
    'save '* | 'export '* | 'image save' | 'container export') ;;
    *) return 0 ;;
  esac
  while [ $# != 0 ]; do
    case $1 in
      -o | --output) printf %s "${2:-}" ;;
      -o=* | --output=*) printf %s "${1#*=}" ;;
      -o*) printf %s "${1#-o}" ;;
    esac
    shift
  done
}

if [ "$(id -u)" = 0 ] || ! uses_engine "$@"; then
  # The cluster of `cluster run` belongs to the user, so its command must find the binary and not this script.
  export PATH="$dir:$PATH"
  exec "$dir/coracle" "$@"
fi

archive=$(archive_of "$@")
# The environment has build arguments, secrets and the place of the user's credentials.
set -- sudo --non-interactive --preserve-env "$dir/coracle" "$@"
if [ -z "$archive" ]; then exec "$@"; fi

"$@"
# Only its owner can read an archive.
if [ -f "$archive" ]; then sudo --non-interactive chown -- "$(id -u):$(id -g)" "$archive"; fi
