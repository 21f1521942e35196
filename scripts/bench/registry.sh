# shellcheck shell=bash disable=SC2154 # namespaces.sh sets $work
# Sourced after namespaces.sh. Makes images of this machine's files, and serves them. Needs skopeo and docker-registry.

# Writes NUMBER.tar and NUMBER.tar.gz, of about that size, with files of a directory and their parents.
# usage: make_layer NUMBER KILOBYTES DIRECTORY
make_layer() {
  # Such files compress to about a third.
  local bytes=$(($2 * 3000))
  find "$3" -xdev -printf '%s\t%p\n' | LC_ALL=C sort -t $'\t' -k 2 |
    awk -F '\t' -v left="$bytes" 'left >= $1 && left > 65536 { left -= $1 + 512; print $2 }' >files
  { echo /usr && dirname "$3" && cat files; } | uniq | sed 's,^/,,' | tar -C / --no-recursion --verbatim-files-from -T - -cf "$1.tar"
  gzip -n <"$1.tar" >"$1.tar.gz"
}

digest() { sha256sum "$1" | sed 's/^/sha256:/; s/ .*//'; }

# Adds a file to the layout, and prints its descriptor. usage: blob TYPE FILE
blob() {
  local digest
  digest=$(digest "$2")
  ln "$2" "layout/blobs/${digest/://}"
  printf '{"mediaType": "application/vnd.oci.image.%s", "digest": "%s", "size": %s}' "$1" "$digest" "$(stat -c %s "$2")"
}

# usage: start_registry ADDRESS:PORT [COMMAND THAT RUNS IT]...
start_registry() {
  echo "{version: 0.1, storage: {filesystem: {rootdirectory: $work/registry}}, http: {addr: '$1'}}" >registry.yml
  "${@:2}" docker-registry serve registry.yml >registry.log 2>&1 &
  wait_for 60 grep -q 'listening on' registry.log
}

# usage: push_image NAME LAYER-NUMBER...
push_image() {
  local layer ids='' layers=''
  mkdir -p layout/blobs/sha256
  for layer in "${@:2}"; do
    ids+=${ids:+,}\"$(digest "$layer.tar")\" layers+=${layers:+,}$(blob layer.v1.tar+gzip "$layer.tar.gz")
  done
  echo "{\"architecture\": \"$(dpkg --print-architecture)\", \"os\": \"linux\", \"rootfs\": {\"type\": \"layers\", \"diff_ids\": [$ids]}}" >config
  echo "{\"schemaVersion\": 2, \"config\": $(blob config.v1+json config), \"layers\": [$layers]}" >manifest
  echo "{\"schemaVersion\": 2, \"manifests\": [$(blob manifest.v1+json manifest)]}" >layout/index.json
  echo '{"imageLayoutVersion": "1.0.0"}' >layout/oci-layout
  skopeo --insecure-policy copy -q --dest-tls-verify=false oci:layout "docker://$1"
}

# Limits what an interface sends. usage: limit_link INTERFACE MBIT-PER-SECOND [COMMAND THAT RUNS tc]...
limit_link() { "${@:3}" tc qdisc add dev "$1" root tbf rate "$2mbit" burst 1mb latency 50ms; }
