#!/bin/sh
# The command `coracle` of a job's steps. The action's cluster belongs to root, so its images are in root's store.
set -eu
binary=$(dirname "$0")/../coracle

case ${1:-} in
  build | builder | image | images | load | pull | push | rmi | save | tag)
    # The environment has build arguments, secrets and the place of the user's credentials.
    if [ "$(id -u)" != 0 ]; then exec sudo --non-interactive --preserve-env "$binary" "$@"; fi
    ;;
esac
exec "$binary" "$@"
