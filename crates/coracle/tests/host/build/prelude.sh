# Helpers for the test scripts. The machine has its own /var/lib, so buildah uses its default directories.
set -Eeuo pipefail
trap 'echo "failed: $BASH_COMMAND"' ERR
unset DOCKER_CONFIG REGISTRY_AUTH_FILE KUBECONFIG XDG_RUNTIME_DIR
umask 022
mkdir bin
# Machines share the cgroup tree, in which names derive from the data directory, so it must be unique.
cat >bin/coracle <<'END'
#!/bin/bash
[[ " $* " == *' --data-dir '* ]] && exec "$CORACLE" "$@"
case $1 in
  image | builder) exec "$CORACLE" "$1" "$2" --data-dir "$HOME/data" "${@:3}" ;;
  *) exec "$CORACLE" "$1" --data-dir "$HOME/data" "${@:2}" ;;
esac
END
chmod +x bin/coracle
PATH=$PWD/bin:$PATH
STORE=$HOME/data/node/images
REGISTRY=127.0.0.1:5000

# usage: equal ACTUAL EXPECTED
equal() {
  [ "$1" = "$2" ] || { printf 'line %s: expected:\n%s\nactual:\n%s\n' "${BASH_LINENO[0]}" "$2" "$1"; exit 1; }
}

# usage: contains TEXT PART
contains() {
  [[ $1 == *"$2"* ]] || { printf 'line %s: expected %s in:\n%s\n' "${BASH_LINENO[0]}" "$2" "$1"; exit 1; }
}

# usage: fails_with MESSAGE COMMAND...
fails_with() {
  local output status=0
  output=$("${@:2}" 2>&1) || status=$?
  contains "$output" "$1"
  equal "$status" 1
}

# Repeats a command for up to two minutes, until it succeeds.
eventually() {
  local end=$((SECONDS + 120))
  until "$@"; do
    [ $SECONDS -lt $end ] || { echo "timed out: $*"; exit 1; }
    sleep 0.1
  done
}

# Builds the image `base` from the host's busybox.
build_base() {
  mkdir -p base/root/{bin,etc,tmp,usr/lib}
  cp /bin/busybox base/root/bin/
  for applet in $(/bin/busybox --list | grep -vx busybox); do ln -s busybox "base/root/bin/$applet"; done
  ln -s usr/lib base/root/lib
  chmod 1777 base/root/tmp
  printf 'root:x:0:0::/root:/bin/sh\napp:x:1000:1001::/home/app:/bin/sh\n' >base/root/etc/passwd
  printf 'root:x:0:\napp:x:1001:\nstaff:x:50:\n' >base/root/etc/group
  printf 'FROM scratch\nCOPY root /\nCMD ["sh"]\n' >base/Dockerfile
  coracle build -q -t base -t localhost/base base
}

# usage: start_registry [EXTRA CONFIGURATION]
start_registry() {
  cat >registry.yml <<END
version: 0.1
storage: {filesystem: {rootdirectory: $PWD/registry}}
http: {addr: '$REGISTRY'}
${1:-}
END
  docker-registry serve registry.yml >registry.log 2>&1 &
  eventually curl -so /dev/null "http://$REGISTRY/v2/"
}

# usage: in_image IMAGE SCRIPT. Runs the script on the host, in a read-only view of the image's files.
in_image() {
  local lower
  lower=$(coracle image inspect -f '{{.GraphDriver.Data.LowerDir}}' "$1")
  mkdir -p "$HOME/empty" "$HOME/view"
  unshare -m sh -ec "mount -t overlay -o lowerdir=$lower:$HOME/empty overlay $HOME/view; cd $HOME/view; $2"
}

# Prints the files and the configuration of an image, without what differs between builders by design: mount points,
# the times inside compiled Python files, and buildah's label.
describe() {
  local find='find . -mindepth 1 -regextype egrep \( -regex "./(dev|proc|sys|run|etc/(hosts|hostname|resolv.conf))" -prune \) -o'
  in_image "$1" "$find -printf '%p %y %m %U:%G %l\n'; $find -type f ! -name '*.pyc' -exec md5sum {} +" | sort
  coracle image inspect "$1" | python3 -c '
import json, sys
config = json.load(sys.stdin)[0]["Config"]
(config["Labels"] or {}).pop("io.buildah.version", None)
config["Env"].sort()
print(json.dumps({key: value for key, value in config.items() if value}, sort_keys=True, indent=1))'
}

# usage: compare_with_buildah BASE IMAGE BUILD-ARGUMENTS...
# Passes BASE to buildah and its result back through skopeo, and compares that with IMAGE.
compare_with_buildah() {
  coracle save -o base.tar "$1"
  skopeo --insecure-policy copy -q oci-archive:base.tar "containers-storage:$1"
  buildah build -q --isolation chroot --pull-never --format docker -t localhost/theirs "${@:3}"
  skopeo --insecure-policy copy -q containers-storage:localhost/theirs docker-archive:theirs.tar:theirs:1
  coracle load -i theirs.tar
  describe theirs:1 >theirs.txt
  describe "$2" >ours.txt
  diff theirs.txt ours.txt
}
