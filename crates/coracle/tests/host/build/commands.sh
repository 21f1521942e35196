build_base
id=$(printf 'FROM base\nCOPY <<EOF /a\na\nEOF\nENV A=b\n' | coracle build -q -t app:1 --label tier=web -)
short=${id:7:12}

equal "$(coracle images | head -n 1 | tr -s ' ')" 'REPOSITORY TAG IMAGE ID CREATED SIZE'
equal "$(coracle images --format '{{.Repository}}:{{.Tag}} {{.ID}}' 'a*')" "app:1 $short"
equal "$(coracle images -q --no-trunc -f label=tier=web)" "$id"
equal "$(coracle history --format '{{.ID}} {{.CreatedBy}}' app:1 | head -n 2)" "$short ENV A=b"$'\n<missing> COPY <<EOF /a'
equal "$(coracle image inspect -f '{{.Id}} {{.Config.Cmd}} {{.RepoTags}}' "$short")" "$id [sh] [app:1]"
fails_with 'No such image: other' coracle image inspect other

# User `me`, password `secret`.
echo 'me:$2y$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a' >htpasswd
start_registry "auth: {htpasswd: {realm: test, path: $PWD/htpasswd}}"
name=$REGISTRY/app:1
fails_with 'An image does not exist locally' coracle push $name
coracle tag app:1 $name
fails_with 'push access denied' coracle push $name
mkdir .docker
echo '{"detachKeys": "ctrl-x"}' >.docker/config.json
fails_with '401 Unauthorized' coracle login -u me --password-stdin $REGISTRY <<<wrong
equal "$(coracle login -u me --password-stdin $REGISTRY <<<secret)" 'Login Succeeded'
equal "$(stat -c %a .docker/config.json) $(grep -c detachKeys .docker/config.json)" '600 1'
coracle push $name >pushed
equal "$(grep -c ': Pushed$' pushed)" 2
digest=$(awk '$2 == "digest:" { print $3 }' pushed)
contains "$(coracle push $name)" 'Layer already exists'

coracle pull --data-dir second $name >pulled
equal "$(grep -c ': Pull complete$' pulled) $(grep Digest pulled)" "2 Digest: $digest"
contains "$(coracle pull --data-dir second $name)" 'Image is up to date'
contains "$(TERM=xterm script -qec "stty cols 100 rows 24; coracle pull --data-dir third $name" /dev/null </dev/null)" 'Downloading ['
contains "$(coracle image pull --data-dir fifth $name)" "$name $id"
equal "$(coracle run --rm -q --pull always $name cat /a 2>&1)" a
coracle save --data-dir second -o saved.tar $name
equal "$(skopeo inspect --format '{{.Digest}}' oci-archive:saved.tar)" "$digest"
skopeo --insecure-policy copy -q docker-archive:saved.tar oci:layout:1
equal "$(coracle load --data-dir fourth <saved.tar)" "Loaded image: $name"
equal "$(coracle images --data-dir fourth --format '{{.Digest}}')" "$digest"
equal "$(coracle logout $REGISTRY)" "Removing login credentials for $REGISTRY"
fails_with 'pull access denied' coracle pull $name

# A credential helper keeps the password out of the file.
printf '#!/bin/sh\ncase $1 in store) cat >~/helper.json;; get) cat ~/helper.json;; erase) rm ~/helper.json;; esac\n' >bin/docker-credential-test
chmod +x bin/docker-credential-test
echo '{"credsStore": "test"}' >.docker/config.json
coracle login -u me --password-stdin $REGISTRY <<<secret
coracle pull -q $name
equal "$(grep -c '"auth"' .docker/config.json || true)" 0
coracle logout $REGISTRY
[ ! -e helper.json ]

fails_with 'image is referenced in multiple repositories' coracle rmi "$short"
equal "$(coracle rmi $name)" "Untagged: $name"
coracle tag base app:1
equal "$(coracle images -q -f dangling=true)" "$short"
coracle image prune <<<n
contains "$(coracle image prune -f)" "deleted: $id"
contains "$(coracle rmi base localhost/base app:1)" 'Deleted: sha256:'
coracle builder prune -f
equal "$(find $STORE/layers $STORE/blobs/sha256 $STORE/tmp -mindepth 1)" ''
