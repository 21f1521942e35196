load
c run --name writer -v "$PWD/created:/host" -v named:/etc -v /anonymous busybox sh -c 'echo a > /host/a; echo b > /etc/b'
prints a cat created/a
exits 0 '^b.root:' c run --rm -v named:/data:ro busybox cat /data/b /data/passwd
exits 1 'Read-only' c run --rm --mount source=named,target=/data,readonly busybox touch /data/c
prints a c run --rm --volumes-from writer busybox cat /host/a
prints b cat "$(c volume inspect -f '{{.Mountpoint}}' named)/b"
exits 0 '^DRIVER +VOLUME NAME.local +[0-9a-f]{64}.local +named$' c volume ls
exits 1 'volume is in use' c volume rm named
c cp writer:/etc/b from-volume
prints b cat from-volume
c rm -v writer
c run --rm -v /anonymous busybox true
prints kept c volume create kept
prints named c volume rm named
prints kept c volume ls -q
exits 0 '^Deleted Volumes:.kept' c volume prune -af

c run -d --name base -e KEPT=1 -v /data busybox sh -c "echo new > /tmp/new; rm /bin/vi; echo x >> /etc/hosts; $IDLE" > /dev/null
eventually ready c logs base
prints $'C /bin\nD /bin/vi\nA /data\nC /tmp\nA /tmp/new' c diff base

mkdir -p tree/sub
echo leaf > tree/sub/leaf
ln -s sub/leaf tree/link
c cp tree base:/copied
prints leaf c exec base cat /copied/link
c cp base:/copied/. back
diff -r tree back
c cp base:/tmp/new - | tar -xO | grep -qx new
tar -c tree | c cp - base:/data
prints leaf c exec base cat /data/tree/sub/leaf
# A hard link cannot lead into a volume.
mkdir -p linked/data linked/tmp
echo twice > linked/data/name
ln linked/data/name linked/tmp/name
c cp linked/. base:/
prints $'twice\ntwice' c exec base sh -c 'cat /data/name /tmp/name && rm /tmp/name'
exits 1 'base:/missing: no such file' c cp base:/missing .
exits 1 '^coracle: missing: no such file' c cp missing base:/
exits 1 'cannot copy a directory' c cp tree base:/tmp/new
# A symlink in the container resolves in the container.
echo host > only-on-host
c exec base ln -s "$PWD" /link
exits 1 'no such file' c cp base:/link/only-on-host stolen

id=$(c commit -m note -c 'CMD ["cat", "/tmp/new"]' base derived:1)
prints running field base .State.Status
prints "$id" c image inspect -f '{{.Id}}' derived:1
prints new c run --rm derived:1
prints 1 c run --rm derived:1 sh -c 'test ! -e /bin/vi && test ! -e /data/tree && echo $KEPT'
c create --name from-commit derived:1 > /dev/null
for layer in $(field from-commit .GraphDriver.Data.LowerDir | tr : ' '); do
    [[ ! -e $layer/etc/hosts && ! -e $layer/etc/resolv.conf ]]
done
echo replaced > new
c cp new from-commit:/tmp
prints replaced c start -a from-commit
c rm -fv base from-commit
prints '' traces
