# The store has a small disk of its own, so that its syncs do not reach the contexts.
mkdir app data memory
mount -t tmpfs -o size=12m tmpfs data
mount -t tmpfs tmpfs memory
printf 'FROM scratch\nCOPY file /\n' | tee app/Dockerfile >memory/Dockerfile

# A second write to a mapped page changes none of the file's times.
for context in app memory; do
  printf none >$context/file
  python3 - $context <<'END'
import mmap, subprocess, sys
with open(sys.argv[1] + "/file", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
    for text in [b"once", b"once", b"anew"]:
        mapped[:] = text
        subprocess.run(["coracle", "build", "-q", "-o", "out", sys.argv[1]], check=True)
END
  equal "$(<out/file)" anew
done

# Each job of a CI service has a new directory.
head -c 2M /dev/urandom >app/file
for job in {1..6}; do
  cp -a app "job-$job"
  coracle build -q -t app "job-$job"
done
coracle builder prune -f

# A push needs no room for a compressed copy of its layer.
start_registry
coracle save -o app.tar app
coracle rmi app
skopeo --insecure-policy copy -q oci-archive:app.tar "docker-archive:plain.tar:$REGISTRY/app:1"
coracle load -i plain.tar
head -c $(($(df --output=avail data | tail -n 1) - 500))K /dev/zero >data/filler
coracle push -q "$REGISTRY/app:1"
contains "$(skopeo inspect --raw --tls-verify=false "docker://$REGISTRY/app:1")" '.tar"'
