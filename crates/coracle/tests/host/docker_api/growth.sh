# With ten times the containers, images and volumes, a list makes the service read at most twelve times as much.
serve

add() {
    echo "$1" > file
    tar -cf file.tar file
    exits 0 '200$' api POST "/images/create?fromSrc=-&repo=app$1" --data-binary @file.tar
    exits 0 '201$' api POST /containers/create -H 'Content-Type: application/json' \
        -d '{"Image": "app'"$1"'", "Cmd": ["/app"], "HostConfig": {"Binds": ["data'"$1"':/data"]}}'
}
bytes_read() { awk '/^rchar/ { print $2 }' "/proc/$service/io"; }
read_by() {
    local before
    before=$(bytes_read)
    exits 0 '200$' api GET "$1"
    echo $(($(bytes_read) - before))
}

paths=('/containers/json?all=1' '/containers/json?all=1&size=1' '/system/df?type=volume' /system/df)
declare -A few
for index in 1 2 3; do add "$index"; done
for path in "${paths[@]}"; do few[$path]=$(read_by "$path"); done
networks=$(read_by /networks)

for index in $(seq 4 30); do add "$index"; done
for path in "${paths[@]}"; do
    many=$(read_by "$path")
    ((many <= 12 * ${few[$path]})) || fail "$path has read ${few[$path]} bytes, and then $many"
done
many=$(read_by /networks)
((many <= networks + 1000)) || fail "/networks, which shows no container, has read $networks bytes, and then $many"
exits 0 '"RefCount":1[,}]' api GET '/system/df?type=volume'

# The sweep must run or excuse each command and route.
PYTHONPATH=$FILES/../../../../../scripts/bench python3 -B -m sweeper --check "$CORACLE"
