cat >compose.yaml <<'END'
name: shop
services:
  base: {build: app, network_mode: none, command: "true"}
  web:
    network_mode: none
    command: cat /seen
    build:
      additional_contexts: {base: "service:base"}
      secrets: [token]
      dockerfile_inline: |
        FROM base
        RUN --mount=type=secret,id=token echo $$FROM $$(wc -c </run/secrets/token) >/seen
secrets:
  token: {environment: TOKEN}
END
TOKEN=four exits 0 'web-1 +\| base 4' docker compose up --build
TOKEN=seven.. c compose build --no-cache
prints 'base 7' within shop-web 'cat /seen'
TOKEN='' docker compose down
