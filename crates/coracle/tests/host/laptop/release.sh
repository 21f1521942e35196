# The install script and the GitHub Action, against a release on loopback. $PACKAGING has them.

real=$(command -v coracle)
case $(uname -m) in x86_64) arch=amd64 ;; *) arch=arm64 ;; esac
name=coracle-9.9.9-linux-$arch

# usage: release DIR PROGRAM
release() {
  mkdir -p "site/$1" "$name"
  printf '%s\n' "$2" >"$name/coracle"
  chmod 755 "$name/coracle"
  tar -czf "site/$1/$name.tar.gz" "$name"
  (cd "site/$1" && sha256sum coracle* >SHA256SUMS)
}
# A debug binary would take long to compress.
wrapper=$'#!/bin/sh\n'"exec $real \"\$@\""
for dir in good cut wrong other; do release $dir "$wrapper"; done
truncate -s -20 "site/cut/$name.tar.gz"
sed -i 's/^[0-9a-f]\{8\}/00000000/' site/wrong/SHA256SUMS
sed -i "s/-$arch/-riscv64/" site/other/SHA256SUMS
release broken $'#!/bin/sh\nexit 126'

busybox httpd -f -p 127.0.0.1:8099 -h site &
server=$!
trap 'kill $server' EXIT
url=http://127.0.0.1:8099
eventually curl -fs $url/good/SHA256SUMS

cp "$PACKAGING/install.sh" .
# usage: install_from URL [SCRIPT]
install_from() { ../as-ada env CORACLE_INSTALL_DIR="$PWD/tools" CORACLE_RELEASE_URL="$1" sh "$PWD/${2:-install.sh}"; }
# usage: changes_nothing URL MESSAGE
changes_nothing() {
  exits 1 "$2" install_from "$1"
  [ "$(ls -A tools) $(cat tools/coracle)" = "coracle earlier" ]
}

install -d -o 1234 tools
echo earlier >tools/coracle
changes_nothing $url/cut 'is wrong'
changes_nothing $url/wrong 'is wrong'
changes_nothing $url/other "no binary for $arch"
changes_nothing $url/broken 'does not run'
changes_nothing $url/absent 'failed to download'
changes_nothing http://127.0.0.1.invalid 'neither HTTPS'
changes_nothing '' 'belongs to no release'
exits 1 'absolute path' ../as-ada env CORACLE_INSTALL_DIR=\~/bin CORACLE_RELEASE_URL=$url/good sh "$PWD/install.sh"
head -n -1 install.sh >cut.sh
install_from $url/good cut.sh
[ "$(cat tools/coracle)" = earlier ]

install_from $url/good
[ "$(tools/coracle --version)" = "$(coracle --version)" ]

# The runner's user may use sudo, but may not be able to read the checkout.
mount -t tmpfs -o mode=755 tmpfs /etc/sudoers.d
printf 'Defaults !fqdn, !pam_acct_mgmt, !pam_session\nada ALL=(ALL) NOPASSWD:ALL\n' >/etc/sudoers.d/ada
cp -r "$PACKAGING" packaging
touch node
mount --bind "$NODE" node

as_runner() { ../as-ada env -C "$PWD" "$@"; }
# usage: step FILE [VARIABLE=VALUE]...
step() {
  as_runner RUNNER_TEMP="$PWD" GITHUB_PATH=path GITHUB_STATE=state INPUT_NAME=ci INPUT_RELEASE-URL=$url/good "${@:2}" \
    ./node "packaging/action/$1"
}
later_step() { as_runner PATH="$(cat path):/usr/bin:/bin" "$@"; }

step start.mjs INPUT_KUBERNETES-VERSION=1.35 INPUT_ARGS=$'--disable\ningress'
later_step coracle kubectl version | grep 'Server Version: v1.35'
later_step coracle load -i ../busybox
later_step TEXT=built coracle build --build-arg TEXT -t app:1 - <<<$'FROM busybox:1\nARG TEXT\nRUN echo $TEXT >/text'
later_step coracle kubectl run app --image app:1 --image-pull-policy Never --restart Never -- grep built /text
later_step coracle kubectl wait pod/app --for 'jsonpath={.status.phase}=Succeeded' --timeout 3m
later_step coracle run --rm --pull never --network none app:1 grep built /text
later_step coracle save -o app.tar app:1
later_step coracle import app.tar imported:1
later_step coracle image inspect imported:1
later_step tar -tf app.tar index.json
# A private cluster uses the user's store, and so must its command.
later_step coracle cluster run --no-node -- sh -c 'command -v coracle' | grep -Fx "$(sed 's/^binary=//' state)"
later_step coracle kubectl create service clusterip lonely --tcp 80
# A second job on the runner leaves the cluster to the first.
exits 1 'has a cluster ci already' step start.mjs GITHUB_STATE=other-state
[ ! -e other-state ]
step finish.mjs "STATE_$(cat state)" INPUT_JOB-STATUS=failure >out
grep service/lonely out
if coracle cluster ls | grep -w ci; then false; fi
