# shellcheck shell=bash disable=SC2016
# A user's containers, volumes and images are the same beside each cluster, and after it.
# usage: build TEXT [FLAG]...
build() { echo -e "FROM busybox:1\nCMD echo $1" | coracle build -q -t app:1 -t app "${@:2}" -; }
# usage: pod NAME NODE IMAGE
pod() {
  kubectl apply -f - <<<"{apiVersion: v1, kind: Pod, metadata: {name: $1},
    spec: {nodeName: '$2', restartPolicy: Never, containers: [{name: a, image: $3}]}}"
}
# usage: runs TEXT POD NODE [IMAGE]
runs() {
  pod "$2" "$3" "${4:-app:1, imagePullPolicy: Never}"
  kubectl wait "pod/$2" --for 'jsonpath={.status.phase}=Succeeded' --timeout 3m
  says "$1" kubectl logs "$2"
}
export -f pod runs kubectl says exits

coracle load -i ../busybox
coracle run -d --name db -v before:/data busybox:1 sleep 999
coracle up --name dev --detach --node-name first --nodes 2 --registry-port 5001
coracle volume create during
says db coracle ps

# What release 0.4.0 has stored in the cluster stays reachable, until a newer build takes its name.
coracle load --context coracle-dev -i ../busybox
coracle volume create --context coracle-dev earlier
says 'add --context coracle-dev' coracle volume ls

# A backup has the volumes of both, and a lost one comes back to the engine.
says 'and 3 of containers' coracle backup saved --volumes
coracle volume rm during
coracle restore saved --volumes
says during coracle volume ls

build stored --context coracle-dev
runs stored a first
build one
runs one b node-2
build two
runs two c first
build one
runs one d first

# A pod's pull of the same image under another name hides no name.
build own --context coracle-dev -t only-here:1 -t localhost:5001/copy
runs own pulled first localhost:5001/copy
runs own built first 'only-here:1, imagePullPolicy: Never'

coracle tag app localhost:1/app
pod latest first localhost:1/app
eventually says 'imagePullPolicy is Always' kubectl get events

# It also outlives the cluster, unlike the images of pods.
coracle run -d --context coracle-dev --name old -v earlier:/data busybox:1 sh -c 'echo rows >/data/file; exec sleep 999'
stored=(--data-dir ~/.local/share/coracle-clusters/dev/data)
says "${stored[*]}" coracle cluster rm dev
says rows coracle exec "${stored[@]}" old cat /data/file
says own coracle run --rm "${stored[@]}" only-here:1
[[ -z $(coracle cluster ls -q) && $(coracle images "${stored[@]}") != *localhost:1/app* ]]
coracle reset --keep-engine=false --yes "${stored[@]}"
coracle cluster rm dev

coracle cluster run -- bash -ec 'runs one e ""'
[[ $(coracle volume ls -q | sort | xargs) == 'before during' ]]
coracle exec db true

# The reset of a named cluster guards the engine against a repetition, until that is used again.
coracle up --name dev --detach --no-node
coracle cluster stop --now dev
coracle reset --yes
exits 1 'another was reset' coracle reset --yes
coracle cluster rm dev
says one coracle run --rm app:1
coracle reset --keep-engine=false --yes
