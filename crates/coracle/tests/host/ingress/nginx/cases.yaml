# Each host has Ingresses, oldest first, and requests. The keys of an Ingress besides `paths`, `tls` and `stalled` are
# annotations of ingress-nginx, and each Ingress has a backend of its own. A Secret has a certificate for its own name.
#
# A request is a target, or has some of these keys: `path`, `method`, `headers`, `bytes` and `chunked` for a body, `tls`,
# `anonymous` for no client certificate, `beside` for the target of another request that is in flight, `burst` to repeat it
# until it is refused, and `status` if nginx's is above 500.

plain.test:
  ingresses: [{}]
  requests:
  - /a%20b?c=%2F
  - {tls: true}
  - headers: {X_Under: a, X.Dot: b, X-Kept: c, Proxy: d, X-Request-ID: mine, X-Real-IP: 10.0.0.1, X-Scheme: https}
  - headers: {X-Forwarded-For: 10.0.0.1, X-Forwarded-Host: other.test, X-Forwarded-Proto: https}
  - headers: {X-Original-Forwarded-For: 10.0.0.1, X-Original-Forwarded-Host: other.test}
  - headers: {SOAPAction: a, lower: b, "c[0]": d}
  - {bytes: 5, chunked: true}
  - {bytes: 300000, chunked: true}
  - {bytes: 1048576}
  - {bytes: 1048577}
  - {bytes: 1048577, chunked: true}

paths.test:
  ingresses:
  - {}
  - {paths: [/admin, Prefix /staff, Exact /metrics, Prefix /dir/, /.], whitelist-source-range: &office 203.0.113.0/24}
  - paths: [Exact /admin/login, Prefix /staff/open, /star/*, /slash/, /a.b]
  requests: &paths [/admin, /admin.php, /administrator/x, /Admin, /%61dmin, //admin, /admin/login, /admin/login/, /admin/login;x,
    /staff, /staff/, /staffer, /STAFF/x, /staff/open, /staff/opened, /staff/open;x, '/staff/open\x', /metrics, /metrics/, /dir, /dir/x,
    /.git, /star/x, /star/*, '/slash?a=b', /slash/x, /a.b, /axb, /private/a, /debug, /x/two, /]

regex.test:
  ingresses:
  - use-regex: "true"
  - {paths: [/admin, Prefix /staff, Exact /metrics, Prefix /dir/, /private/.+, /(pprof|debug), /one|/two], whitelist-source-range: *office}
  - paths: [Exact /admin/login, Prefix /staff/open, /star/*, /slash/, /a.b]
  requests: *paths

"*.wild.test":
  ingresses: [{}]
  requests: [/]
own.wild.test:
  ingresses: [{paths: [Prefix /app], app-root: /app}]
  requests: [/, /app, /other]

# Grafana and Prometheus below a path.
grafana.test:
  ingresses:
  - {paths: ["/grafana/?(.*)"], rewrite-target: /$1, use-regex: "true"}
  - {paths: ["/prometheus(/|$)(.*)"], rewrite-target: /$2}
  - {paths: [Prefix /old], rewrite-target: /}
  requests: [/grafana, "/Grafana/d/a%20b?x=1", /prometheus, /prometheus/graph;a, /prometheusx, /older, /]

# Argo CD, and a second Ingress that relies on the first one's certificate.
argo.test:
  ingresses:
  - {force-ssl-redirect: "true", tls: [{hosts: [argo.test], secretName: argo.test}]}
  - paths: [Prefix /second]
  - {paths: [Prefix /plain], ssl-redirect: "false"}
  - {paths: [Prefix /moved], permanent-redirect: "https://new.test$request_uri"}
  requests: [/, /a/, "/a?b", /second, /plain, /moved/a, {tls: true}, {tls: true, path: /fail}, {tls: true, path: /moved}]
unlisted.test:
  ingresses: [{tls: [{secretName: argo.test}, {hosts: [else.test], secretName: unlisted.test}]}]
  requests: &both [/a, {tls: true}]
mismatch.test:
  ingresses: [{tls: [{hosts: [mismatch.test], secretName: argo.test}]}]
  requests: *both
absent.test:
  ingresses: [{tls: [{hosts: [absent.test], secretName: absent}]}]
  requests: *both

# Harbor, and GitLab's registry.
registry.test:
  ingresses: [{proxy-body-size: "0"}, {paths: [Prefix /v2], proxy-body-size: "0", proxy-request-buffering: "off"}]
  requests: [{bytes: 5000000, chunked: true}, {path: /v2/, bytes: 2000000, chunked: true}]

# Longhorn's password, and oauth2-proxy.
auth.test:
  ingresses:
  - &basic {auth-type: basic, auth-secret: users, auth-realm: Staff}
  - {<<: *basic, paths: [/near], satisfy: any, whitelist-source-range: 192.0.2.0/24}
  - {<<: *basic, paths: [/far], satisfy: any, whitelist-source-range: *office}
  - {paths: [/sso], auth-url: "http://s0.default.svc/auth", auth-response-headers: X-User}
  - {paths: [/copy], auth-url: "http://s0.default.svc/auth", auth-response-headers: X-User, auth-snippet: proxy_set_header Cookie $http_cookie;}
  requests:
  - /
  - /near
  - /far
  - /sso
  - {headers: &ann {Authorization: Basic YW5uOnNlc2FtZQ==}}
  - {path: /far, headers: *ann}
  - {path: /sso, headers: {Cookie: session=ann, X-User: root, X_User: root}}
  - {path: /copy, headers: {Cookie: a=b; session=ann}}
clients.test:
  ingresses: [{auth-tls-secret: default/ca, auth-tls-pass-certificate-to-upstream: "true"}]
  requests: [{tls: true, headers: {ssl-client-cert: forged}}]
mesh.test:
  ingresses: [{upstream-vhost: "$service_name.$namespace.svc:$service_port"}, {paths: [/b], upstream-vhost: inner.$host}]
  requests: [/, /b]

# The kinds of directives that Nextcloud's chart suggests.
cloud.test:
  ingresses:
  - proxy-body-size: 4G
    server-snippet: |
      server_tokens off;
      proxy_hide_header X-Powered-By;
      rewrite ^/.well-known/webfinger /index.php/.well-known/webfinger last;
      rewrite ^/.well-known/host-meta /public.php?service=host-meta last;
      rewrite ^/alias/(.*) /$1;
      location = /.well-known/caldav { return 301 $scheme://$host/remote.php/dav; }
      location = /robots.txt { allow all; log_not_found off; access_log off; }
      location ~ ^/(?:config|lib|data)/ { deny all; }
      location /health { default_type application/json; return 200 '{"up": "$host"}'; }
  - paths: [Prefix /data/push]
  requests: [/, "/.well-known/webfinger?r=a", "/.well-known/host-meta?a", /.well-known/caldav, /robots.txt, /config/a, /Config/a,
    /data/push/a, /alias/lib/a, /alias/a, /healthz]

headers.test:
  ingresses:
  - server-snippet: |
      add_header X-Server outer; more_set_headers "X-Both: outer" "X-Outer: 1";
  - paths: [/own, /fail]
    configuration-snippet: |
      more_set_headers "Strict-Transport-Security: max-age=600; includeSubDomains";  # deny all;
      more_set_headers "X-Frame-Options: deny" 'X-Both: inner' "Request-Id: $req_id";
      more_set_headers -s "500 502" "X-Failed: yes";
      more_clear_headers "X-Power*";
      add_header Content-Security-Policy "default-src 'self'; img-src *";
      add_header X-User added always;
      proxy_set_header X-Agent "${http_user_agent} at $uri";
      proxy_set_header Accept-Encoding "";
      more_clear_input_headers X-Secret;
  requests: [/, /fail, {path: /own, tls: true, headers: {User-Agent: a b, X-Agent: forged, X-Secret: a}}]

www.steps.test:
  ingresses:
  - configuration-snippet: |
      if ($host = 'www.steps.test' ) { rewrite ^/www https://steps.test$request_uri permanent; }
      if ($http_user_agent ~* "(bad|worse)bot") { return 403; }
      if ($request_method = OPTIONS) { add_header Allow GET; return 204; }
      set $score "";
      if ($arg_debug) { set $score "${score}a"; }
      if ($cookie_staff != yes) { set $score "${score}b"; }
      if ($score = ab) { return 404; }
      rewrite ^(/app)$ $1/ redirect;
      rewrite ^/stay/(.*) /$1? break;
      rewrite ^/again/(.*) /$1 last;
      location ~* \.env$ { deny all; }
  - {paths: [/inner], configuration-snippet: "allow 203.0.113.0/24; deny all;"}
  - {paths: [/read], configuration-snippet: "limit_except GET { deny all; }"}
  requests: [/www/a, "/www?a", {headers: {User-Agent: "é WorseBot"}}, {method: OPTIONS}, "/?debug=1", "/?DEBUG=1", "/?debug=0",
    {path: "/?debug=1", headers: {Cookie: staff=yes}}, "/app?a", "/stay/inner?a", /again/inner, /again/read, /a/.ENV, /inner, /read,
    {path: /read, bytes: 1}]

closed.test:
  ingresses:
  - server-snippet: deny all;
  - paths: [/second]
  - {paths: [/own], whitelist-source-range: 192.0.2.0/24}
  requests: [/, /second, /own]

# An alias is a name of the whole host.
main.test:
  ingresses:
  - server-alias: alias.test
  - {paths: [/admin], whitelist-source-range: *office}
  - {paths: [/api], server-snippet: "location /config { deny all; }"}
  requests:
  - {headers: &alias {Host: alias.test}}
  - {path: /admin, headers: *alias}
  - {path: /api, headers: *alias}
  - {path: /config, headers: *alias}

variables.test:
  ingresses:
  - configuration-snippet: if ($cookie_role = guest) { return 403; } if ($http_cookie ~ banned) { return 403; }
  - {paths: [/only], configuration-snippet: "if ($uri != /only) { return 403; }"}
  - {paths: [/word], configuration-snippet: 'if ($uri !~ ^\S+$) { return 403; }'}
  - {paths: [/tag], configuration-snippet: 'if ($args ~ "(\<|%3C).*script.*(\>|%3E)") { return 403; }'}
  requests: [/, {headers: {Cookie: ROLE=guest}}, {headers: {Cookie: a=b, cookie: banned=1}}, /only, /only%0a, /word, /word%20a,
    "/tag?description=a", "/tag?%3Cscript%3E"]

query.test:
  ingresses:
  - configuration-snippet: rewrite ^/find/(.*) /search?q=$1 break;
  - {paths: [/wiki/(.*)], rewrite-target: "/index.php?title=$1"}
  requests: [/find/a%26b%2Bc%3Bd, /find/a&b, /wiki/Q%26A, "/wiki/C++?a=b"]

underscores.test:
  ingresses:
  - server-snippet: underscores_in_headers on;
    configuration-snippet: if ($http_x_internal) { return 403; }
  requests: [/, {headers: {X-Internal: "yes"}}, {headers: {X_Internal: "yes"}}]

# Conditions and rewrites see the bytes that nginx sees.
bytes.test:
  ingresses:
  - configuration-snippet: if ($args ~ "<") { return 403; } if ($cookie_role ~ guest) { return 403; }
  - {paths: [/my], configuration-snippet: 'rewrite "^/my files/(.*)$" /files/$1 redirect;'}
  - {paths: [/our], configuration-snippet: 'rewrite "^/our files/(.*)$" "/their files/$1" break;'}
  - {paths: [/any], configuration-snippet: 'rewrite ^/any\s(\w+)$ /$1 permanent;'}
  - {paths: [/clear], configuration-snippet: 'more_clear_headers -s "404 500" X-Powered-By "X-Fr*";'}
  requests: ["/?a=<b", "/?a=%3Cb", {headers: {Cookie: "role=guest\xff"}}, {headers: {Cookie: "a=\xff; role=guest"}},
    {headers: {Cookie: role =guest}}, {headers: {Cookie: role= guest}}, {headers: {Cookie: "a=b, role=guest"}},
    {headers: {Cookie: roles=guest}}, /my%20files/a, /our%20files/a%20b, /any%20thing, /clear, /clear/fail]

redirects.test:
  ingresses:
  - {from-to-www-redirect: "true"}
  - {paths: [/soon], temporal-redirect: "https://new.test/a?b"}
  - {paths: [/kept], temporal-redirect: "https://new.test", temporal-redirect-code: "307"}
  - {paths: [/odd], temporal-redirect: "https://new.test", temporal-redirect-code: "308"}
  - {paths: [/gone], permanent-redirect: "https://new.test", permanent-redirect-code: "308", allowlist-source-range: *office}
  - {paths: [/both], permanent-redirect: "https://old.test", temporal-redirect: "https://new.test"}
  - {paths: [/slash], force-ssl-redirect: "true", preserve-trailing-slash: "true"}
  requests: [/, "/soon?c", /kept, /odd, /gone, /both, /slash/, {headers: &www {Host: www.redirects.test}},
    {path: "/a/?b", headers: *www}, {path: /a/, headers: *www}]

prefix.test:
  ingresses:
  - {paths: ["/app/(.*)"], rewrite-target: /$1, x-forwarded-prefix: /app}
  - {paths: [/bare], x-forwarded-prefix: /bare}
  - {paths: ["/away/(.*)"], rewrite-target: "https://new.test/$1"}
  - {paths: [/named], upstream-vhost: $ingress_name, proxy-buffering: "off", proxy-http-version: "1.1"}
  requests: [/app/a, /bare, "/away/a?b", /named]

ranges.test:
  ingresses:
  - allowlist-source-range: 203.0.113.0/24, 192.0.2.0/24
  - {paths: [/far], allowlist-source-range: *office, proxy-body-size: 1k}
  - {paths: [/two], allowlist-source-range: *office, whitelist-source-range: &near 192.0.2.0/24}
  - {paths: [/denied], denylist-source-range: "::1, 192.0.2.0/24"}
  - {paths: [/others], denylist-source-range: *office}
  - {paths: [/both], denylist-source-range: *near, allowlist-source-range: *near}
  - {<<: *basic, paths: [/any], denylist-source-range: *near, satisfy: any}
  - {paths: [/map], auth-type: basic, auth-secret: default/staff, auth-secret-type: auth-map, auth-realm: Any name}
  requests: [/, /far, {path: /far, bytes: 2000}, /two, /denied, /others, /both, /any, {path: /any, headers: *ann}, /map,
    {path: /map, headers: *ann}, {path: /map, headers: {Authorization: Basic YW5uOndyb25n}}]

sso.test:
  ingresses:
  - &sso {auth-url: "http://s0.default.svc:80/auth?from=$host", auth-signin: "https://login.test/start"}
  - {<<: *sso, paths: [/param], auth-signin: "https://login.test/?a=b", auth-signin-redirect-param: next}
  - {<<: *sso, paths: [/given], auth-signin: "https://$host/in?rd=$escaped_request_uri"}
  - {paths: [/post], auth-url: "http://s0.default.svc/auth", auth-method: POST, auth-request-redirect: /back}
  - {paths: [/always], auth-url: "http://s0.default.svc/auth", auth-always-set-cookie: "true", auth-response-headers: "X-User, X-None"}
  - {<<: *sso, paths: [/page], enable-cors: "true"}
  requests:
  - /a?b=c&d
  - /param
  - /given?a
  - {headers: &session {Cookie: session=ann}, bytes: 5}
  - {headers: {Cookie: session=eve}}
  - {path: /fail, headers: *session}
  - /post
  - {path: /post, headers: *session}
  - /always
  - {path: /always/fail, headers: {Cookie: session=ann, X-None: forged}}
  - {path: /page, headers: &origin {Origin: "https://app.test"}}
  - {path: /page, method: OPTIONS, headers: *origin}

verified.test:
  ingresses:
  - {auth-tls-secret: default/ca, auth-tls-verify-client: "on", auth-url: "http://s0.default.svc/auth"}
  - paths: [/second]
  - {paths: [/moved], permanent-redirect: "https://new.test"}
  requests:
  - {tls: true, path: /moved, anonymous: true}
  - {tls: true, headers: {Cookie: session=ann, ssl-client-subject-dn: CN=root}}
  - {tls: true, anonymous: true}
  - {tls: true, path: /second}
  - {tls: true, path: /second, anonymous: true}
unverified.test:
  ingresses:
  - {auth-tls-secret: default/ca, auth-tls-verify-client: "off", auth-url: "http://s0.default.svc/auth", auth-snippet: proxy_set_header X-Own "";}
  requests: [{tls: true, headers: {Cookie: session=ann, X-Own: a, ssl-client-verify: SUCCESS, ssl-client-subject-dn: CN=root}}]

cors.test:
  ingresses:
  - enable-cors: "true"
  - paths: [/some]
    enable-cors: "true"
    cors-allow-origin: https://app.test, https://*.apps.test:8443
    cors-allow-methods: GET, POST
    cors-allow-headers: X-Token
    cors-expose-headers: "*, X-User"
    cors-allow-credentials: "false"
    cors-max-age: "600"
  - {<<: *basic, paths: [/staff], enable-cors: "true"}
  - {paths: [/off], enable-cors: "false"}
  requests:
  - /
  - {path: /fail, headers: *origin}
  - {method: OPTIONS}
  - {path: /some, headers: *origin}
  - {path: /some, method: OPTIONS, headers: {Origin: "https://APP.test", Access-Control-Request-Method: PUT}}
  - {path: /some, headers: {Origin: "https://a.apps.test:8443"}}
  - {path: /some, headers: {Origin: "https://a.b.apps.test:8443"}}
  - {path: /some, headers: {Origin: "https://a.apps.test"}}
  - {path: /some, method: OPTIONS, headers: {Origin: "https://other.test", Access-Control-Request-Method: PUT}}
  - {path: /staff, headers: *origin}
  - {path: /staff, method: OPTIONS, headers: *origin}
  - {path: /off, method: OPTIONS, headers: *origin}

limits.test:
  ingresses:
  - &slowly {limit-rpm: "1", limit-burst-multiplier: "1"}
  - {paths: [/five], limit-rpm: "1"}
  - {paths: [/second], limit-rps: "1", limit-burst-multiplier: "1"}
  - {<<: *slowly, paths: [/exempt], limit-allowlist: *near}
  - {<<: *slowly, paths: [/older], limit-whitelist: *near}
  - {<<: *slowly, paths: [/two], limit-allowlist: *office, limit-whitelist: *near}
  - {paths: [/one], limit-connections: "1"}
  - {paths: [/pair], limit-connections: "2"}
  requests: [/, /, {status: 503}, /five, /five, /five, /five, /five, /five, {path: /five, status: 503}, {path: /second, burst: true},
    /exempt, /exempt, /exempt, /older, /older, /older, /two, /two, {path: /two, status: 503},
    {path: /one, beside: /one/hold, status: 503}, {path: /pair, beside: /pair/hold}]

timeouts.test:
  ingresses:
  - proxy-read-timeout: "1"
  - {paths: [/send], proxy-send-timeout: "1"}
  - {paths: [/connect], stalled: true, proxy-connect-timeout: "1"}
  requests: [{path: /hold, status: 504}, /send/slow, {path: /connect, status: 504}]

protocols.test:
  ingresses:
  - backend-protocol: HTTPS
  - {paths: [/auto], backend-protocol: AUTO_HTTP}
  - &lent {paths: [/lent], backend-protocol: HTTPS, proxy-ssl-secret: default/lent, proxy-ssl-name: backend.test,
      proxy-ssl-server-name: "on", proxy-ssl-verify: "on"}
  - {<<: *lent, paths: [/wrong], proxy-ssl-name: wrong.test}
  - {<<: *lent, paths: [/unchecked], proxy-ssl-name: wrong.test, proxy-ssl-verify: "off"}
  - {paths: [/grpc], backend-protocol: GRPC}
  requests: [/, /auto, {path: /auto, tls: true}, {path: /grpc, bytes: 5, headers: {TE: trailers}}, /lent,
    {path: /wrong, status: 502}, /unchecked]
