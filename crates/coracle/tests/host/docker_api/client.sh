serve
exits 0 'Coracle' docker version
prints '1 0 linux' docker info --format '{{.Images}} {{.Containers}} {{.OSType}}'

# Attach, exit codes and input.
exits 3 '^out$' docker run --rm -a stdout busybox sh -c 'echo out; echo err >&2; exit 3'
exits 127 'not found' docker run --rm busybox missing
prints 1000000 docker run --rm -i busybox wc -c < <(head -c 1000000 /dev/zero)
prints $'/dev/pts/0\r' docker run --rm -t busybox tty
exits 125 'systemctl start other.slice' docker run --rm --cgroup-parent other.slice busybox true

# The commands and the API see the same container.
docker network create --subnet 10.99.0.0/24 back
docker run -d --name web --network back --network-alias site -p 127.0.0.1:8080:80 -v data:/data -l tier=web -m 64m \
    --health-cmd 'test -e /data/index.html' --health-interval 100ms --init busybox \
    sh -c 'echo hello > /data/index.html; echo ready; exec httpd -f -h /data'
prints web c ps --format '{{.Names}}'
eventually 'healthy.*127.0.0.1:8080->80/tcp' docker ps -f label=tier=web -f health=healthy --format '{{.Status}} {{.Ports}}'
eventually '^hello$' get http://127.0.0.1:8080/
prints hello docker run --rm --network back busybox wget -qO- http://site/
prints ready docker logs web
prints '[data:/data] back 67108864' docker inspect -f '{{.HostConfig.Binds}} {{.HostConfig.NetworkMode}} {{.HostConfig.Memory}}' web
exits 1 '[Nn]o such object' docker inspect missing
exits 0 'httpd -f' docker top web
exits 0 '/ 64MiB' docker stats --no-stream web
docker update -m 128m --restart always web
prints '134217728 always' docker inspect -f '{{.HostConfig.Memory}} {{.HostConfig.RestartPolicy.Name}}' web

exits 7 '^65534 /tmp 1 in$' docker exec -i -u nobody -w /tmp -e A=1 web sh -c 'echo $(id -u) $PWD $A $(cat); exit 7' <<< in
exits 127 'not found' docker exec web missing
docker exec -d web touch /detached
eventually 'A /detached' docker diff web
eventually $'^7\n0$' docker events --since 1 --until 0s -f event=exec_die --format '{{.Actor.Attributes.exitCode}}'

mkdir -p files/sub
echo text > files/sub/file
docker cp -q files web:/copied
docker cp -q web:/copied/sub back-again
prints text cat back-again/file
# The contents of a directory go into a new one, and not beside it.
long=$(printf 'x%.0s' {1..120}).html
docker exec web sh -c "mkdir /dist; touch /dist/LICENSE /dist/$long"
echo mine > LICENSE
docker cp -q web:/dist/. contents
prints mine cat LICENSE "contents/LICENSE" "contents/$long"
exits 1 'Could not find the file' docker cp web:/missing .

# Images.
docker commit -c 'CMD ["cat", "/copied/sub/file"]' web committed:1
docker save -o saved.tar committed:1
exits 0 'Deleted: sha256' docker rmi committed:1
prints 'Loaded image: committed:1' docker load -i saved.tar
prints text docker run --rm committed:1
docker export web | docker import - imported
prints text docker run --rm imported cat /copied/sub/file
printf 'FROM busybox\nARG A\nCOPY sub /sub\nRUN echo $A > /a\n' > files/Dockerfile
exits 0 'Successfully tagged built:latest' docker build --build-arg A=5 -t built files
exits 0 'Using cache' docker build --build-arg A=5 files
prints 5 docker run --rm built cat /a
exits 9 'returned a non-zero code: 9' docker build - <<< $'FROM busybox\nRUN exit 9'
prints built:latest docker images --format '{{.Repository}}:{{.Tag}}' 'bui*'

printf 'version: 0.1\nlog: {level: error, accesslog: {disabled: true}}\nstorage: {filesystem: {rootdirectory: registry}}\nhttp: {addr: "127.0.0.1:5000"}\n' > registry.yaml
docker-registry serve registry.yaml > registry.log 2>&1 &
eventually '[{][}]' get http://127.0.0.1:5000/v2/
docker tag built 127.0.0.1:5000/built:1
exits 0 'digest: sha256' docker push 127.0.0.1:5000/built:1
docker rmi built 127.0.0.1:5000/built:1
prints 5 docker run --rm -q 127.0.0.1:5000/built:1 cat /a
exits 1 'does not exist' docker pull 127.0.0.1:5000/missing

# Containers outlive the service.
kill -9 $service
wait $service || true
prints hello get http://127.0.0.1:8080/
serve
exits 1 'is in use' docker volume rm data
exits 1 'active endpoints' docker network rm back
docker stop web
exits 0 'create.*start.*die' docker events --since 1 --until "$(date +%s.%N)" -f container=web --format '{{.Action}}'
exits 0 'Local Volumes +1' docker system df
exits 1 'Swarm is not supported' docker swarm init
exits 1 'not supported' docker plugin enable any
docker system prune -f
docker volume rm data
prints '' traces
