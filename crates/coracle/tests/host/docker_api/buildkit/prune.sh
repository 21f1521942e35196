# Prints the numbers of cache mounts, of contexts and of layers besides that of busybox.
left() {
    echo "$(find "$STORE/cache/mounts" -mindepth 1 -maxdepth 1 -printf '%f\n' | grep -vc context) $(find "$STORE/cache/mounts" -mindepth 1 -maxdepth 1 -printf '%f\n' | grep -c context) $(($(ls "$STORE/layers" | wc -l) - 1))"
}
age() { touch -d '30 hours ago' "$@"; }
fill() { docker build -o type=cacheonly "$@" app; }

head -c 1MB /dev/urandom >app/file
dockerfile 'COPY file /' 'ARG ROUND' 'RUN --mount=type=cache,target=/c cp /file /c/'
fill
prints '1 1 1' left

# What a build uses is young again.
age "$STORE"/cache/*/*
fill --build-arg ROUND=2
docker system prune -f --filter until=24h
docker system prune -f --filter label=a
docker builder prune -f --filter until=24h
docker builder prune -f --filter id=none
docker builder prune -f --keep-storage 1GB
docker builder prune -f --min-free-space 1KB
docker builder prune -f --max-used-space 1KB --reserved-space 1GB
exits 1 'use until, id or type' docker builder prune -f --filter color=red
exits 0 400 api POST '/build/prune?keep-storage=-1'
prints '1 1 1' left

# The least recently used part goes first.
age "$STORE"/cache/mounts/context-*
exits 0 'context-.*200' api POST '/build/prune?keep-storage=2500000'
prints '1 0 1' left
exits 0 'ACCESSED.[0-9a-f]+ +true +1[.0-9]*MB *$' docker buildx du --filter type=regular
docker builder prune -f --filter type=exec.cachemount
prints '0 0 1' left
docker builder prune -f --max-used-space 1KB
prints '0 0 0' left

for prune in 'docker builder' 'docker system' 'c system'; do
    fill --no-cache
    age "$STORE"/cache/steps/*
    $prune prune -f --filter until=24h
    prints '1 1 0' left
done
docker builder prune -f --filter 'type!=exec.cachemount' --min-free-space 100PB
prints '1 0 0' left
