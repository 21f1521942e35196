# The functions of states.txt. Each container is named after its state, and is made again when a request has changed that.
declare -A is_intact=()
# It reports SIGTERM and keeps running, so that a stop lasts until another request ends it.
PROGRAM='trap \"touch /signs/terminated\" TERM; touch /signs/ready; while :; do sleep 900 & wait; done'

status() { request "$1" "$2" "${3:-}" -o /dev/null -w '%{http_code}' "${@:4}"; }
state_of() { [[ $(request GET "/containers/$1/json") =~ \"Status\":\"([a-z]+) ]] && echo "${BASH_REMATCH[1]}" || echo gone; }
# A start takes too little time for the pauses of `await`.
await_file() { local end=$((SECONDS + 120)); until [[ -e $1 ]]; do ((SECONDS < end)) || return; sleep 0.002; done; }

# prepare STATE: makes that container. The request that is in progress, if any, is the process $pending.
prepare() {
    local path=/containers/$1 signs=/run/work/signs-$1
    status DELETE "$path?force=1"
    status POST "/containers/create?name=$1" \
        "{\"Image\":\"box\",\"Cmd\":[\"sh\",\"-c\",\"$PROGRAM\"],\"HostConfig\":{\"Binds\":[\"$signs:/signs\"]}}"
    rm -rf "$signs"

    case $1 in
        created) return ;;
        # Both engines create the source of a bind mount in the middle of a start.
        starting) status POST "$path/start" & pending=$!; await_file "$signs"; return ;;
    esac
    status POST "$path/start"
    await_file "$signs/ready" || return

    case $1 in
        exited) status POST "$path/kill"; status POST "$path/wait" ;;
        paused) status POST "$path/pause" ;;
        stopping) status POST "$path/stop?t=-1" '' --max-time 900 & await_file "$signs/terminated" ;;
    esac
} > /dev/null

# on STATES METHOD PATH [BODY [CURL-OPTION]...]: sends a request for the container in each state, whose name replaces @.
# Prints the status code and the state that follows.
on() {
    local state code after pending body=${4:-}
    for state in $1; do
        pending=''
        [[ ${is_intact[$state]:-} ]] || must prepare "$state"
        code=$(status "$2" "${3//@/$state}" "${body//@/$state}" "${@:5}")
        [[ ! $pending ]] || wait "$pending"

        after=$(state_of "$state")
        printf '%s\n' "$state: $code" "$state is then $after"
        is_intact[$state]=''
        [[ $after != "${state/stopping/running}" ]] || is_intact[$state]=yes
    done
}
# To save time, CI has a paused or a starting container only in the rows that name these states.
in_gate() { [[ ${CORACLE_TEST_MODES:-} != all ]] || on "$@"; }
each() { on 'created running exited' "$@"; in_gate paused "$@"; }
all() { each "$@"; on stopping "$@"; in_gate starting "$@"; }
networks() { docker inspect -f '{{.Name}}{{range $name, $it := .NetworkSettings.Networks}} {{$name}} {{$it.Aliases}}{{end}}' "$@"; }

# together METHOD PATH [BODY]: sends a request four times at once, and prints the status codes in order.
together() { for _ in 1 2 3 4; do request "$1" "$2" "${3:-}" -o /dev/null -w '%{http_code}\n' & done | sort; }
