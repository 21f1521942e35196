# The functions of agents.txt.
set -u

# quiet FLAG... IMAGE COMMAND...: runs a container without a network or output.
quiet() { docker run --network none "$@" &> /dev/null; }
log_of() { docker inspect -f '{{.LogPath}}' "$1"; }
# The lengths of the chunks of a response whose lines are not hexadecimal numbers.
chunks() { request GET "$1" '' --raw | grep -aiE $'^[0-9a-f]+\r$' | tr -d '\r' | tr A-F a-f | xargs; }
status() { request "$1" "$2" "${3:-}" -g -H 'X-Registry-Auth: e30=' -o /dev/null -w '%{http_code} '; }
# Prints the status of each request that names an image.
image_requests() {
    for part in json history get; do status GET "/images/$1/$part"; done
    status POST "/images/$1/tag?repo=copy"
    status POST "/images/box/tag?repo=$1"
    status POST /containers/create "{\"Image\":\"$1\",\"Cmd\":[\"true\"]}"
    status DELETE "/images/$1"
    echo
}
referenced() { request GET /images/json '' -G --data-urlencode "filters={\"reference\":[\"$1\"]}" | grep -oE '"Repo[A-Za-z]*":\[[^]]+' | sort; }

# listen PROTOCOL TRANSPORT ADDRESS: starts a receiver, which writes to the file `received`.
listen() {
    rm -f listening
    python3 -BS "$HERE/receiver.py" "$@" > received &
    receiver=$!
    must await test -e listening
}
# Ends the receiver once it has got the line `last`, and prints its messages.
received() {
    must await grep -qw last received
    kill "$receiver"
    wait "$receiver"
    cat received
}
# send DRIVER OPTION...: logs lines of each kind. The order of two streams is not defined, so each has a container.
send() {
    local options=("${@:2}")
    local flags=(--rm --name sender -l a.b=1 -e B=2 --log-driver "$1" "${options[@]/#/--log-opt=}")
    must quiet "${flags[@]}" box sh -c 'echo error >&2'
    must quiet "${flags[@]}" box sh -c 'echo; printf "%020000d\n" 0 | tr 0 x; printf "one\nlast"'
    received
}

# rsyslog CONFIGURATION: starts Debian 13's rsyslog, which writes each message to the file `collected`.
rsyslog() {
    local libraries
    libraries=$(echo "$TOOLS"/rsyslog/usr/lib/*-linux-gnu)
    rm -f collected
    cat > rsyslog.conf <<CONF
global(workDirectory="$PWD" localHostname="host" net.enableDNS="off")
$1
template(name="text" type="string" string="%msg%\n")
action(type="omfile" file="$PWD/collected" template="text")
CONF
    local loader=("$libraries"/ld-linux-*.so.?)
    "${loader[0]}" --library-path "$libraries" "$TOOLS/rsyslog/usr/sbin/rsyslogd" -n -iNONE -M "$libraries/rsyslog" -f "$PWD/rsyslog.conf" &
    collector=$!
}
# collected COUNT: ends rsyslog, and checks that it has got each of these lines once.
collected() {
    must await grep -q "line-$1" collected
    kill "$collector"
    wait "$collector"
    must cmp <(grep -o 'line-[0-9]*' collected | sort -V) <(seq -f line-%g "$1")
}
# say CONTAINER FIRST LAST: logs numbered lines, and waits until rsyslog has the last.
say() { docker exec "$1" sh -c "seq $2 $3 | sed s/^/line-/ > /proc/1/fd/1" && must await grep -q "line-$3" collected; }
# dockerd would stop its containers.
restart_coracle() {
    [[ $engine == coracle ]] || return 0
    kill -KILL "$service"
    wait "$service"
    "$CORACLE" system service --data-dir "$directory/data" /run/api.sock &
    service=$!
    must await request GET /_ping
}

# Runs cAdvisor with the mounts of its quick start.
cadvisor() {
    local program=$TOOLS/cadvisor/usr/bin/cadvisor
    install -D "$program" agent/cadvisor
    ldd "$program" | grep -o '/[^ ]*' | xargs cp -L --parents -t agent
    tar -cC agent . | docker import - cadvisor
    [[ $engine == coracle ]] || ln -s api.sock /run/docker.sock
    # It asks a cloud's metadata service only if these files name that cloud.
    [[ ! -d /sys/class/dmi ]] || mount -t tmpfs none /sys/class/dmi || return
    must docker run -d --name cadvisor -p 8080:8080 -v /:/rootfs:ro -v /var/run:/var/run:ro -v /sys:/sys:ro \
        -v /var/lib/docker/:/var/lib/docker:ro cadvisor /cadvisor --docker_only --logtostderr --port 8080 --listen_ip 0.0.0.0
}
# series FAMILY CONTAINER
series() { curl -fsS --max-time 60 http://127.0.0.1:8080/metrics | grep "^$1{" | grep -o "image=\"box\",.*name=\"$2\""; }
