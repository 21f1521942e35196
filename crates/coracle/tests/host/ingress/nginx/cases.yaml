# Each host has Ingresses, oldest first, and requests. The keys of an Ingress besides `paths` and `tls` are annotations of
# ingress-nginx, and each Ingress has a backend of its own. A Secret has a certificate for its own name.

plain.test:
  ingresses: [{}]
  requests:
  - /a%20b?c=%2F
  - {tls: true}
  - headers: {X_Under: a, X.Dot: b, X-Kept: c, Proxy: d, X-Request-ID: mine, X-Real-IP: 10.0.0.1, X-Scheme: https}
  - headers: {X-Forwarded-For: 10.0.0.1, X-Forwarded-Host: other.test, X-Forwarded-Proto: https}
  - headers: {X-Original-Forwarded-For: 10.0.0.1, X-Original-Forwarded-Host: other.test}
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
