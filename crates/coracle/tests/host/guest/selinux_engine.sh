# shellcheck shell=sh
# The engine in a guest that enforces SELinux.
set -eu
image=localhost/busybox:1.0
run() { coracle run --rm --network none "$@" 2>&1; }
# has TEXT PATTERN
has() { echo "$1" | grep -Eq -e "$2" || { echo "FAILED: no /$2/ in: $1"; exit 1; }; }
label() { /usr/bin/stat -c %C "$1"; }
own='cat /proc/self/attr/current; echo'
confined='container_t:s0:c[0-9]+,c[0-9]+'

mkdir -p /srv/plain /srv/shared /srv/private
for dir in plain shared private; do echo "$dir" >"/srv/$dir/file"; done
before=$(label /srv/plain/file)
coracle run -d --name first --init --ipc shareable -v /srv/plain:/plain -v /srv/shared:/shared:z -v /srv/private:/private:Z \
  -v data:/data --tmpfs /scratch "$image" sleep 100000
first=$(coracle inspect -f '{{.ProcessLabel}}' first)
has "$first" "$confined"
has "$(coracle exec first sh -ec "$own
  cat /shared/file /private/file /etc/hosts /etc/resolv.conf /proc/1/attr/current >/dev/null
  for dir in / /data /scratch /dev/shm /dev/mqueue /private; do touch \$dir/new; done
  cat /plain/file 2>/dev/null || echo refused" | tr -d '\0' | xargs)" "^$first refused\$"
has "$(label /srv/plain/file)" "^$before\$"

# Another container shares `z` and volumes, and not `Z`, unless it has the first one's label or none.
read_all='ls /data; cat /shared/file; cat /private/file 2>/dev/null || echo refused'
with() { run -v /srv/shared:/shared -v /srv/private:/private -v data:/data "$@" "$image" sh -c "$read_all" | xargs; }
has "$(with)" '^new shared refused$'
has "$(with --ipc container:first)" '^new shared private$'
has "$(with --security-opt "label=level:${first#*container_t:}")" '^new shared private$'
has "$(with --security-opt label=disable)" '^new shared private$'
has "$(coracle run --rm -t --network container:first --security-opt no-new-privileges "$image" cat /etc/hosts)" localhost
has "$(run -v /usr:/x:z "$image" true || true)" 'SELinux relabeling of /usr is not allowed'
has "$(run --security-opt label=type:missing_t "$image" true || true)" 'policy has no label'
coracle rm -f first

mkdir /context
echo 'from the context' >/context/file
cat >/context/Dockerfile <<END
FROM $image
RUN --mount=target=/in --mount=type=cache,target=/cache cp /in/file /cache/ && cp /cache/file /bin/busybox / && ($own) >/label
END
coracle build --network none -t built /context
has "$(run built /busybox cat /label /file | tr -d '\0' | xargs)" "$confined from the context"

# A data directory that has run containers stays as it was.
mkdir -p /var/lib/old/engine/containers
coracle load --data-dir /var/lib/old -i /busybox
has "$(run --data-dir /var/lib/old -v /srv/plain:/plain "$image" cat /plain/file)" '^plain$'
has "$(run --data-dir /var/lib/old --security-opt label=level:s0:c1 "$image" true || true)" 'does not confine'
has "$(coracle doctor --data-dir /var/lib/old || true)" 'SELinux does not confine containers, since'
