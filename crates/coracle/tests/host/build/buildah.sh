build_base
mkdir -p app/src/{sub,cache} app/docs app/archive/dir
cd app
echo one >src/one.txt
echo two >src/sub/two.txt
echo ignored >src/cache/ignored
echo ignored >src/debug.log
echo kept >src/keep.log
echo spaces >'docs/with space.md'
chmod 640 src/one.txt
chown 123:456 src/sub/two.txt
ln -s sub/two.txt src/link
echo packed >archive/dir/packed
for compression in gzip xz bzip2; do
  # shellcheck disable=SC2091 # the output is a path
  tar -cf - --owner 7 --group 8 -C archive dir | $(command -v $compression || echo busybox $compression) >archive.tar.$compression
done
printf 'src/cache\n**/*.log\n!src/keep.log\n' >.dockerignore
cat >Dockerfile <<'END'
ARG BASE=localhost/base
FROM $BASE AS tools
ARG VERSION=1
RUN mkdir -p /out/empty && echo "tool $VERSION" >/out/tool && \
    # Both names are one file.
    chmod 4755 /out/tool && ln /out/tool /out/alias

FROM localhost/base AS unused
RUN false

from ${BASE}
ENV GREETING="hello world" DIR=/srv
LABEL version="1.0" "with space"=yes
WORKDIR $DIR
WORKDIR app
COPY src ./src/
COPY src/*.txt ./docs /srv/mixed/
COPY ["docs/with space.md", "/tmp/"]
COPY --chown=app:staff --chmod=600 src/one.txt private
COPY --from=tools /out /usr/local/
COPY --from=0 /out/tool /lib/
ADD archive.tar.gzip /opt/gzip/
ADD archive.tar.xz /opt/xz/
ADD archive.tar.bzip2 /opt/bzip2/
COPY archive.tar.gzip /opt/
RUN ["sh", "-c", "rm /bin/vi; rm -r src/sub; mkdir src/sub; echo \"$GREETING\" >src/sub/new"]
USER app
RUN id >/tmp/id
EXPOSE 80 53/udp
VOLUME /data
STOPSIGNAL SIGQUIT
HEALTHCHECK --interval=5s --retries=2 CMD test -e /tmp/id
ONBUILD RUN echo child >/tmp/child
ENTRYPOINT ["echo"]
CMD default $GREETING
# Last, because buildah does not apply it to CMD as Docker does.
SHELL ["/bin/sh", "-ec"]
END
cd ..
coracle build -t ours --build-arg VERSION=2 app
compare_with_buildah localhost/base ours --build-arg VERSION=2 app

coracle build -t child - <<<'FROM theirs:1'
equal "$(in_image child 'cat tmp/child usr/local/tool; stat -c %h usr/local/alias')" $'child\ntool 2\n2'
