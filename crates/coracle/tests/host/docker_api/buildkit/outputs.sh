dockerfile 'RUN mkdir -p /o/a; cd /o; for n in $(seq 300); do echo $n >a/$n; done; cp /bin/busybox a.b; ln -s a/7 link; : >empty' \
    'FROM scratch' 'COPY --from=0 /o /'
build -o out -o type=tar,dest=files.tar -o type=oci,dest=image.tar
prints '7 755 0' echo "$(cat out/link) $(stat -c %a out/a.b) $(wc -c <out/empty)"
tar -d -f files.tar -C out
prints 1 skopeo inspect --format '{{len .Layers}}' oci-archive:image.tar

# The user is "me", and the password "secret".
echo 'me:$2y$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a' >passwords
cat >registry.yml <<END
version: 0.1
storage: {filesystem: {rootdirectory: $PWD/registry}}
http: {addr: '127.0.0.1:5000'}
auth: {htpasswd: {realm: test, path: $PWD/passwords}}
END
docker-registry serve registry.yml >registry.log 2>&1 &
eventually UNAUTHORIZED get http://127.0.0.1:5000/v2/
private=127.0.0.1:5000/private:1
exits 1 'ERROR.*(401|auth)' docker build --push -t $private app
echo secret | docker login -u me --password-stdin 127.0.0.1:5000
docker build --push -t $private --metadata-file metadata app
digest=$(skopeo inspect --tls-verify=false --creds me:secret --format '{{.Digest}}' docker://$private)
exits 0 "containerimage.digest\": \"$digest" cat metadata
login="X-Registry-Auth: $(echo '{"username": "me", "password": "secret"}' | base64)"
exits 0 "$digest.*linux" api GET /distribution/$private/json -H "$login"

docker rmi $private
dockerfile "COPY --from=$private /a/9 /"
exits 0 "pull $private" build
prints 9 within app 'cat /9'
