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
