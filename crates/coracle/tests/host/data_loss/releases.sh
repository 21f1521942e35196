# shellcheck shell=bash
# The steps of releases.rs. usage: releases.sh CORACLE INDEX STEP [ARGUMENT...]
set -Eeuo pipefail
binary=$1
data=data-$2
clients=$HOME/clients-$2
disk=$data/disks/releases
here=$(dirname "$0")
# shellcheck source=crates/coracle/tests/host/laptop/prelude.sh
. "$here/../laptop/prelude.sh"

coracle() {
  if [[ $* == *--data-dir* ]]; then "$binary" "$@"; else "$binary" "$1" --data-dir "$data" "${@:2}"; fi
}
kubectl() { command kubectl --kubeconfig "$data/admin.kubeconfig" "$@"; }
k() { kubectl -n r "$@"; }
dir_of() { k get pv "$(k get pvc "data-$1-0" -o 'jsonpath={.spec.volumeName}')" -o 'jsonpath={.spec.local.path}'; }
pod_of() { k get pod "$1-0" -o "jsonpath={$2}"; }
has_volumes() { [[ $(k get pv -o 'jsonpath={.items[?(@.spec.claimRef.namespace=="r")].kind}' | wc -w) = "$1" ]]; }
replace() { coracle restore "$clients/backup" --namespace r --replace "$@"; }

# Runs the commands in an output, as a user would who trusts it. Any of them may fail. usage: paste_remedies COUNT OUTPUT
paste_remedies() {
  local remedies remedy
  # shellcheck disable=SC2016
  mapfile -t -n "$1" remedies < <(grep -oE '`(coracle (restore|unretain)|kubectl)[^`]*`' <<<"$2" | tr -d '`')
  for remedy in "${remedies[@]}"; do
    echo "pasted: $remedy"
    eval "$remedy" || true
  done
}

way_back_in() { grep -m1 '^  coracle restore' "$1"; }
is_writing() { (($(wc -l <"$clients/$1/acknowledged") > $(wc -l <"$clients/expected"))); }

# Each release runs, and has all its rows and none of the other's. The volumes are known only while the cluster runs.
check() {
  local name rows
  for name in wiki payroll; do
    cp "$clients/$name/acknowledged" "$clients/expected"
    eventually is_writing $name
    [[ $1 = running ]] || continue

    rows=$(dir_of $name)/rows
    test -s "$rows"
    if grep -vxFf "$rows" "$clients/expected"; then echo "$name has lost these rows" && false; fi
    if grep -E '^(wiki|payroll) ' "$rows" | grep -v "^$name "; then echo "$name has these rows of another" && false; fi
  done
}

install() {
  local name
  mkdir -p "$clients/disk" "$disk"
  mount -t tmpfs -o size=48m disk "$clients/disk"
  mount --bind "$clients/disk" "$disk"
  k create namespace r
  k create --validate=false -f - <<<'---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: releases}, provisioner: coracle.local/local-path,
  volumeBindingMode: WaitForFirstConsumer, parameters: {disk: releases}}'

  for name in wiki payroll; do
    mkdir "$clients/$name"
    : >"$clients/$name/acknowledged"
    sed "s|RELEASE|$name|g; s|CLIENTS|$clients|" "$here/releases.yaml" | k create --validate=false -f -
  done
  for name in wiki payroll; do
    eventually test -s "$clients/$name/acknowledged"
    head -c 3M /dev/urandom >"$(dir_of $name)/table"
  done
}

uninstall() {
  k delete namespace/r storageclass/releases --timeout=180s
  eventually has_volumes 0
  unplug
}

# The disk is the test's own, and so is the directory for disks.
unplug() {
  umount -l "$disk" "$clients/disk"
  rm -r "$data/disks"
  mv "$clients" "$(mktemp -u "$clients-XXXXXX")"
}

# Takes a backup without flags, and then waits for rows that it lacks.
back_up() {
  local name
  for name in wiki payroll; do cp "$clients/$name/acknowledged" "$clients/$name/saved"; done
  rm -f "$clients/backup"
  coracle backup "$clients/backup"
  check running
}

# The user, or the loss of the volume, has given up the rows since the backup.
give_up_newer_rows() { cat "$clients/$1/saved" >"$clients/$1/acknowledged"; }

has_tried_to_restart() {
  (($(pod_of "$1" '..restartCount') > $2)) || [[ $(pod_of "$1" '..waiting.reason') == Create* ]]
}

restart_container() {
  local count
  count=$(pod_of "$1" '..restartCount')
  touch "$clients/$1/crash"
  eventually has_tried_to_restart "$1" "$count"
}

unmount_disk() {
  back_up
  umount "$disk"
  restart_container "$1"
  rm -f "$clients/partial"
  exits 3 'its directory is missing' coracle backup "$clients/partial"
  paste_remedies 1 "$(coracle restore "$clients/backup" --volumes 2>&1 || true)"
  [[ -z $(ls -A "$disk") ]]
  mount --bind "$clients/disk" "$disk"
}

lose_directory() {
  local output
  back_up
  eventually rm -r "$(dir_of "$1")"
  restart_container "$1"
  # A row that is acknowledged from now on must last.
  give_up_newer_rows "$1"
  sleep 1

  output=$(coracle restore "$clients/backup" --volumes 2>&1) || paste_remedies 1 "$output"
  if [[ $output == *'delete its pods'* ]]; then k delete pod "$1-0"; fi
}

lose_release() {
  local output
  back_up
  k delete "statefulset/$1" "pvc/data-$1-0" --timeout=180s
  eventually has_volumes 1
  give_up_newer_rows "$1"

  output=$(coracle restore "$clients/backup" --namespace r 2>&1) || paste_remedies 1 "$output"
}

# usage: replace_on_full_disk FREE-MIB
replace_on_full_disk() {
  local pod
  back_up
  pod=$(pod_of wiki .metadata.uid)
  fallocate -l "$(($(df -m --output=avail "$disk" | tail -1) - $1))M" "$disk/filler"

  exits 1 'has room for' replace --dry-run
  exits 1 'has room for' replace
  paste_remedies 0 "$(coracle status || true)"
  says "$pod" pod_of wiki .metadata.uid
  rm "$disk/filler"
}

# The replacement is killed after some time or during its first transfer, or its disk fills up.
# usage: interrupt_replacement kill|kill-copy|fill MILLISECONDS repeat|return
interrupt_replacement() {
  local name findings replacement
  declare -A pods
  back_up
  for name in wiki payroll; do pods[$name]=$(pod_of $name .metadata.uid); done

  : >"$clients/replaced"
  "$binary" restore --data-dir "$data" "$clients/backup" --namespace r --replace >>"$clients/replaced" 2>&1 &
  replacement=$!
  eventually way_back_in "$clients/replaced"
  if [[ $1 = kill-copy ]]; then
    until compgen -G "$disk/.incoming-*" || ! kill -0 $replacement; do sleep 0.01; done
  else
    sleep "$2e-3"
  fi
  if [[ $1 = fill ]]; then cat /dev/zero >"$disk/filler" || true; else kill -KILL $replacement || true; fi
  wait $replacement || true
  cat "$clients/replaced"

  # Once it has finished, the remedy is to give up the way back, which this user does not want yet.
  findings=$(coracle status || true)
  if [[ $findings == *RestoreUnfinished* ]]; then
    paste_remedies 0 "$findings"
    coracle unretain --delete-released || true
  else
    k get statefulset wiki payroll
  fi
  rm -f "$disk/filler"
  # The node may still be committing the volume of the killed attempt.
  if [[ $3 = repeat ]]; then eventually replace; fi

  # The way back has every row of the old pods. The user gives up what pods have written on the backup's data.
  eval "$(way_back_in "$clients/replaced")"
  for name in wiki payroll; do
    tac "$clients/$name/acknowledged" | sed -n "/${pods[$name]}/,\$p" | tac >"$clients/expected"
    cat "$clients/expected" >"$clients/$name/acknowledged"
  done
  check running

  paste_remedies 0 "$(coracle status || true)"
  eventually has_volumes 2
}

"${@:3}"
