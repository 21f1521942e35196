# Gives a new mount namespace an empty /etc/cni and /opt/cni, which `init` and `join` write to.
for top in /etc /opt; do
  # An overlay takes the mount point. The root of a container is one already, and the kernel stacks only two.
  if [ ! -d $top/cni ] && [ "$(stat -f -c %T $top)" != overlayfs ]; then
    layer=$(mktemp -d)
    mount -t tmpfs tmpfs "$layer"
    mkdir -m 755 "$layer/upper" "$layer/work"
    mount -t overlay -o "lowerdir=$top,upperdir=$layer/upper,workdir=$layer/work" overlay $top
    umount "$layer"
    rmdir "$layer"
  fi
  mkdir -p $top/cni
  mount -t tmpfs -o mode=755 tmpfs $top/cni
done
