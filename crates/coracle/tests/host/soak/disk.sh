# shellcheck shell=bash
# Builds and containers on the control plane's small disk. Only Coracle removes what the builds leave.

mount_small_disk() {
  mkfs.ext4 -q -m 0 disk.img 400M
  mkdir data
  mount -o loop disk.img data
}

# Starts a pod that uses enough of the disk to be evicted, and builds an image that nothing uses. Both must stay.
settle() {
  coracle kubectl run resident --image "$base" --overrides '{"spec": {"nodeName": "first"}}' -- \
    sh -c 'head -c 600000 /dev/zero >/work; exec sleep 99999'
  coracle kubectl wait --for condition=Ready pod/resident --timeout 180s
  printf 'FROM %s\nRUN head -c 2000000 /dev/urandom >/kept\n' "$base" | c build -q -t kept -
}

# The second build takes the name of the first one's image.
build() {
  local version
  for version in 1 2; do
    mkdir "$name-$version"
    cat >"$name-$version/Dockerfile" <<DOCKERFILE
FROM $base
COPY Dockerfile /
RUN --mount=type=cache,id=$name-$version,target=/cache head -c 3000000 /dev/zero | tee /cache/file >/$name-$version
DOCKERFILE
    c build -q -t "$name" "$name-$version"
  done
}

run_containers() {
  coracle network create --data-dir data "$name"
  c run -d --name "$name" --network "$name" -p "$((21000 + pass)):80" -v "$name:/www" "$name" \
    sh -c "echo $name >/www/index.html; exec httpd -f -h /www"
  soon "$name" c run --rm --network "$name" "$name" wget -qO- "http://$name"
  c exec "$name" true
  c rm -f "$name"
  coracle volume rm --data-dir data "$name"
  coracle network rm --data-dir data "$name"
  c rmi "$name"
}

# Another program leaves PERCENT of the disk free. The kubelet's threshold is 15.
fill_to() {
  fallocate -l "$(df -k --output=size,avail data | awk -v free="$1" 'NR == 2 { print int($2 - $1 * free / 100) }')KiB" "data/other-$1"
}

# Garbage collection goes on until at least 20 % are free. If the next fill came early in that work, the rest of the work could leave so
# small a shortfall that evicting the resident pod would help.
has_space() {
  df -k --output=size,avail data | awk 'NR == 2 { exit $2 < $1 * 0.19 }'
}

count_disposable() {
  c images | grep -c -e '<none>' -e "$servers" || true
}

advice() {
  { coracle why node/first || true; } | grep -o -m 1 'coracle image prune --all'
}

# Disposable data gives way first. When none is left, `why` says what the user can do.
run_out_of_space() {
  fill_to 14
  soon '' has_space
  fill_to 2
  soon 0 count_disposable
  soon 'coracle image prune --all' advice
  rm data/other-*

  soon '' k get node first -o 'jsonpath={.spec.taints}'
  coracle kubectl exec resident -- true
  c run --rm kept test -s /kept
}
