build_base
mkdir app
build() { printf '%s\n' 'FROM base' "$@" >app/Dockerfile; coracle build -q --network none -t app app; }

# The first step changes no file of the image.
cache=--mount=type=cache,target=/target
for code in old new; do
  echo $code >app/code
  build "RUN --mount=target=/src $cache cp /src/code /target/app" "RUN $cache cp /target/app /app"
  equal "$(in_image app 'cat app')" $code
done

tar -cf app/code.tar -C app code
build 'RUN mkdir -p /code/inner' 'ADD code.tar /'
equal "$(in_image app 'cat code')" new
mkdir app/dir
tar -cf app/dir.tar -C app --transform 's,^code,dir/code,' dir code
build 'RUN touch /dir' 'ADD dir.tar /'
equal "$(in_image app 'cat dir/code')" new

touch -d @1000.25 app/code
build 'COPY code /' 'RUN mkdir /new; touch /new/file; ln /new/file /new/link; rm /etc/group'
equal "$(in_image app 'stat -c %.2Y code')" 1000.25
reproduce() { SOURCE_DATE_EPOCH=2000 coracle build -q --no-cache --network none -o type=image,name=app,rewrite-timestamp=true app; }
equal "$(reproduce)" "$(reproduce)"
equal "$(in_image app 'stat -c %.2Y code new new/link; ls etc' | xargs)" '1000.25 2000.00 2000.00 passwd'
