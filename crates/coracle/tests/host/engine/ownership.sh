mkdir -p "$DATA"/{volumes,node/kubelet,disk}
for dir in volumes node/kubelet disk; do mount -t tmpfs disk "$DATA/$dir"; done
load

# A volume that is mounted by its name outlives --rm, however it was created.
c run --network none --name db -v /data -v orders:/orders busybox sh -c 'echo rows | tee /data/table /orders/table'
volume=$(c volume ls -q | grep -vx orders)
c rm db
for _ in 1 2; do prints rows c run --rm --network none -v "$volume:/old:ro" busybox cat /old/table; done

exits 0 'were kept' c reset --keep-volumes --yes
prints rows c run --rm --network none -v orders:/orders busybox cat /orders/table

exits 0 "Would delete.*[0-9]k?B  $DATA/engine/volumes/orders.Would keep:.  $DATA/disk" c reset --keep-engine=false --dry-run --yes
exits 1 'engine/volumes/orders.*pass --yes' c reset --keep-engine=false
exits 0 "were kept in $DATA/engine/volumes" c reset --keep-engine=false --keep-volumes --now --yes
load
prints rows c run --rm --network none -v orders:/orders busybox cat /orders/table

# Disks stay mounted, and one in a volume keeps its files.
files=$DATA/engine/volumes/$volume/_data
mount -t tmpfs disk "$files"
echo mine > "$files/mine"
exits 1 "remove $volume" c volume rm "$volume"
exits 0 'Deleted these.*orders' c reset --keep-engine=false --yes
prints mine cat "$files/mine"
for dir in volumes node/kubelet disk; do mountpoint "$DATA/$dir"; done

# A repeated reset reaches neither the cluster of the previous context nor the default directory.
install -d -o 54321 /run/home
touch /run/home/coracle
mount --bind "$CORACLE" /run/home/coracle
cd /run/home
user=(setpriv --reuid 54321 --regid 54321 --clear-groups env -i HOME=/run/home PATH=/usr/bin:/bin ./coracle)
create() {
    : > up.log
    "${user[@]}" up --no-node "$@" > up.log 2>&1 &
    eventually 'Ready after' cat up.log
    kill $!
    wait $! || true
}
for kubeconfig in other.kubeconfig .kube/config; do
    create --kubeconfig "$kubeconfig"
    create --data-dir scratch
    exits 0 'Removed the cluster in /run/home/scratch' "${user[@]}" reset --yes
    exits 1 'only because another was reset' "${user[@]}" reset --yes
done
create
prints 'Removed the cluster in /run/home/.local/share/coracle.' "${user[@]}" reset --yes
