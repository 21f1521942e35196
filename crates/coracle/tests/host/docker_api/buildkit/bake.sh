# The targets share a context, and two are built on the first, which is not exported.
echo shared >app/file
dockerfile 'COPY file /' 'ENV FROM=base'
printf 'FROM base\nARG NAME\nCOPY file /again\nRUN echo $NAME $FROM $(cat /file /again) >/seen\n' >app/child
cat >docker-bake.hcl <<'END'
target "base" { context = "app" }
target "default" {
  matrix = { item = ["one", "two"] }
  name = item
  context = "app"
  dockerfile = "child"
  contexts = { base = "target:base" }
  args = { NAME = item }
  tags = [item]
}
END
docker buildx bake
for name in one two; do prints "$name base shared shared" within $name 'cat /seen'; done
