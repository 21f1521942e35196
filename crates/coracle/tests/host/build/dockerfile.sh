build_base
mkdir -p app/dir www
echo context >app/dir/file
echo ignored >app/dir/ignored
echo dir/ignored >app/.dockerignore
echo downloaded >www/file.txt
echo hunter2 >password
busybox httpd -f -p 127.0.0.1:8000 -h www &
eventually curl -fso /dev/null http://127.0.0.1:8000/file.txt
cat >Dockerfile.unix <<'END'
# syntax=docker/dockerfile:1
FROM base AS first
ARG NAME=default SUM
COPY <<plain <<'quoted' /out/
hello $NAME
plain
hello $NAME
quoted
RUN <<EOF
echo script >/out/script
EOF
RUN <<EOF
#!/bin/awk -f
BEGIN { print "awk" >"/out/awk" }
EOF
run cat <<-EOF >/out/redirected
	$NAME
	EOF
ADD --checksum=sha256:$SUM http://127.0.0.1:8000/file.txt /out/url

FROM base
COPY --from=first /out /out
COPY dir /dir
RUN --mount=type=secret,id=password --mount=type=secret,id=TOKEN,env=TOKEN --mount=type=secret,id=absent \
    echo $(wc -c </run/secrets/password) $TOKEN $(ls /run/secrets) >/out/secrets
RUN --mount=source=dir,target=/ro --mount=type=bind,from=first,source=/out,target=/rw,rw --mount=type=tmpfs,target=/mem \
    ! touch /ro/new && rm /rw/awk && touch /mem/a && ls /ro >/out/bind
RUN --network=none --mount=type=cache,target=/var/cache/app echo x >>/var/cache/app/n && wc -l </var/cache/app/n >/out/cache
END
# As an editor on Windows saves it.
{ printf '\xef\xbb\xbf'; sed 's/$/\r/' Dockerfile.unix; } >app/Dockerfile
sum=$(sha256sum www/file.txt | cut -d' ' -f1)
build() {
  TOKEN=token coracle build --secret id=password,src=password --secret id=TOKEN --build-arg SUM="$sum" --iidfile id "$@" app >log 2>&1 ||
    { cat log; exit 1; }
}

build -t app --build-arg NAME=world
equal "$(in_image app 'cd out; grep "" *')" 'awk:awk
bind:file
cache:1
plain:hello world
quoted:hello $NAME
redirected:world
script:script
secrets:8 token password
url:downloaded'
# Neither mount points nor their parents are part of the image.
equal "$(in_image app 'echo $(ls -A . etc)')" '.: bin dir etc lib out tmp usr etc: group passwd'
if grep -rq hunter2 $STORE; then echo "the secret is in the store"; exit 1; fi

# New times and ignored files change nothing. New content repeats the steps from its COPY on.
first=$(cat id)
touch -d yesterday app/dir/file
echo changed >app/dir/ignored
build --build-arg NAME=world
equal "$(cat id) $(grep -c CACHED log)" "$first 10"
echo changed >app/dir/file
build -t app --build-arg NAME=world
equal "$(grep -c CACHED log) $(in_image app 'cat out/cache')" '6 2'
build -t first --target first --no-cache --build-arg TYPO=1
equal "$(grep -c CACHED log || true) $(in_image first 'cat out/plain')" '0 hello default'
contains "$(cat log)" 'no ARG instruction uses the build arguments TYPO'

mkdir archived
printf 'FROM scratch\nCOPY a /\n' >archived/Dockerfile
echo a >archived/a
tar -cz -C archived . | coracle build -t archived -
equal "$(in_image archived 'cat a')" a
