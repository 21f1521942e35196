#!/usr/bin/env bash
# Builds an image from this machine's busybox, for a machine that reaches no registry.
# usage: examples/base-image.sh NAME [FLAG OF coracle build]...
set -euo pipefail
name=${1:?usage: examples/base-image.sh NAME}
busybox=$(command -v busybox) || { echo "busybox is missing: install the package busybox-static" >&2 && exit 1; }
context=$(mktemp -d)
trap 'rm -rf "$context"' EXIT

umask 022
install -D "$busybox" "$context/root/bin/busybox"
install -d -m 1777 "$context/root/tmp"
for applet in $("$busybox" --list | grep -vx busybox); do ln -s busybox "$context/root/bin/$applet"; done
for library in $(ldd "$busybox" 2>/dev/null | grep -o '/[^ ]*'); do install -D "$library" "$context/root$library"; done

printf 'FROM scratch\nCOPY root /\nCMD ["sh"]\n' >"$context/Dockerfile"
coracle build --quiet --tag "$name" "${@:2}" "$context"
