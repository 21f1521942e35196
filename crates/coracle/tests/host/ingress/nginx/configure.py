"""Writes the nginx.conf that ingress-nginx would for some Ingresses, with its default settings.

Source: its nginx.tmpl and template.go, and the defaults of its annotations' parsers, at commit dbb11b92d. Directives
have the order that they have there, which matters for those of the rewrite module. Snippets go in as they are.

Debian's nginx lacks Lua and set-misc. So directives stand in for the redirects to HTTPS and between www names, for
HSTS, for the choice of the certificate and the endpoint, and for $escaped_request_uri.
"""

import re
from collections.abc import Iterator
from urllib.parse import parse_qs, quote, urlsplit

FIRST_PORT = 9000
STALLED_PORT = 9100
# nginx also is the backend that speaks HTTP/2. It passes each request on to the first one.
HTTP2_PORT = 9200

COMMON = """
load_module PEERS/lib/nginx/modules/ngx_http_headers_more_filter_module.so;
user root; daemon off; master_process off; pid nginx.pid; events {}
http {
  access_log off; default_type text/html; port_in_redirect off; root nowhere; map_hash_bucket_size 256;
  client_body_temp_path t1; proxy_temp_path t2; fastcgi_temp_path t3; uwsgi_temp_path t4; scgi_temp_path t5;
  more_clear_headers Server; proxy_redirect off; limit_req_status 503; limit_conn_status 503;
  ssl_certificate ingress.local.crt; ssl_certificate_key ingress.local.key;
  map $http_x_request_id $req_id { default $http_x_request_id; "" $request_id; }
  map $scheme $pass_port { http 80; https 443; }
  map $scheme $hsts { https "max-age=31536000; includeSubDomains"; }
  map $request_uri $trimmed_uri { "~^(?<head>.*)/$" $head; default $request_uri; }
  server { listen 8080 default_server; listen 8443 ssl default_server; return 404; }
"""

FORWARDED = {
    "X-Request-ID": "$req_id",
    "X-Real-IP": "$remote_addr",
    "X-Forwarded-For": "$remote_addr",
    "X-Forwarded-Host": "$http_host",
    "X-Forwarded-Port": "$pass_port",
    "X-Forwarded-Proto": "$scheme",
    "X-Forwarded-Scheme": "$scheme",
    "X-Scheme": "$scheme",
    "X-Original-Forwarded-For": "$http_x_forwarded_for",
    "X-Original-Forwarded-Host": "$http_x_forwarded_host",
    "Proxy": "",
}

CORS_DEFAULTS = {
    "allow-methods": "GET, PUT, POST, DELETE, PATCH, OPTIONS",
    "allow-headers": "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,"
    "Authorization",
    "expose-headers": "",
    "max-age": "1728000",
}


class Ingress:
    """An Ingress of cases.yaml. It notes which of its keys have gone into the configuration."""

    def __init__(self, host: str, number: int, fields: dict) -> None:
        self.name = f"{host.replace('*', 'any')}.{number}"
        self.id = re.sub(r"\W", "_", self.name)
        self.fields = fields
        self.unread = set(fields)
        self.uses_regex = self.is_on("use-regex")
        self.is_grpc = self.get("backend-protocol") == "GRPC"
        self.port = STALLED_PORT if self.get("stalled") else HTTP2_PORT if self.is_grpc else FIRST_PORT + number
        self.service = f"s{self.port - FIRST_PORT}"

    def get(self, name: str, default: str = "") -> str:
        self.unread.discard(name)
        return self.fields.get(name, default)

    def entries(self, name: str) -> list:
        self.unread.discard(name)
        return self.fields.get(name, [])

    def is_on(self, name: str, default: str = "false") -> bool:
        return self.get(name, default) == "true"

    def words(self, name: str, alias: str = "") -> list[str]:
        """Splits a list. The alias counts only without the name."""
        older = self.get(alias)
        return (self.get(name) or older).replace(",", " ").split()

    def secret(self, name: str) -> str:
        return self.get(name).removeprefix("default/")

    def paths(self) -> Iterator[tuple[str, str]]:
        """Yields the type and the text of each path. Without a type it is ImplementationSpecific."""
        for path in self.entries("paths") or ["Prefix /"]:
            kind, _, text = path.rpartition(" ")
            yield kind or "ImplementationSpecific", text

    def rewrites(self, path: str) -> bool:
        return self.get("rewrite-target", path) != path

    def is_regex(self, path: str) -> bool:
        return self.uses_regex or self.rewrites(path)


def quoted(text: str) -> str:
    return '"' + text.replace("\\", "\\\\") + '"'


def set_headers(headers: dict[str, str], module: str = "proxy") -> Iterator[str]:
    for name, value in headers.items():
        yield f'{module}_set_header {name} "{value}";'


def locations(ingresses: list[Ingress]) -> list[tuple[str, bool, Ingress, bool]]:
    """Returns the path, whether it is exact, the Ingress and whether it has a backend, longest first."""
    written = [(kind, path, it) for it in ingresses for kind, path in it.paths()]
    exact = {path for kind, path, _ in written if kind == "Exact"}
    found = []
    for kind, path, ingress in written:
        if kind == "Prefix" and path != "/" and not ingress.is_regex(path):
            found.append((path.removesuffix("/") + "/", False, ingress, True))
            if path not in exact:
                found.append((path, True, ingress, True))
        else:
            found.append((path, kind == "Exact", ingress, True))
    if not any(path == "/" and not is_exact for path, is_exact, _, _ in found):
        found.append(("/", False, ingresses[0], False))
    return sorted(found, key=lambda it: (len(it[0]), it[0]), reverse=True)


def cors(ingress: Ingress) -> Iterator[str]:
    if not ingress.is_on("enable-cors"):
        return
    origins = ingress.words("cors-allow-origin") or ["*"]
    if "*" in origins:
        yield "set $origin *; set $cors true;"
    else:
        pattern = "|".join(re.escape(origin).replace(r"\*", "[A-Za-z0-9-]+") for origin in origins)
        yield f'set $origin $http_origin; set $cors ""; if ($origin ~* {quoted(f"({pattern})$")}) {{ set $cors true; }}'

    values = {name: ingress.get(f"cors-{name}", default) for name, default in CORS_DEFAULTS.items()}
    values["allow-origin"] = "$origin"
    values["allow-credentials"] = "true" if ingress.is_on("cors-allow-credentials", "true") else ""
    headers = " ".join(f"more_set_headers 'Access-Control-{name.title()}: {it}';" for name, it in values.items() if it)
    yield "if ($request_method = OPTIONS) { set $cors ${cors}options; }"
    yield f"if ($cors = true) {{ {headers} }}"
    yield f"if ($cors = trueoptions) {{ {headers} return 204; }}"


def client_headers(owner: Ingress | None) -> Iterator[str]:
    """`owner` is the Ingress of the host that has auth-tls-secret."""
    if owner is None:
        return
    if owner.is_on("auth-tls-pass-certificate-to-upstream"):
        yield from set_headers({"ssl-client-cert": "$ssl_client_escaped_cert"})
    names = {"verify": "verify", "subject-dn": "s_dn", "issuer-dn": "i_dn"}
    yield from set_headers({f"ssl-client-{name}": f"$ssl_client_{variable}" for name, variable in names.items()})


def auth_locations(ingress: Ingress, owner: Ingress | None) -> Iterator[str]:
    url = urlsplit(ingress.get("auth-url"))
    headers = {
        "Content-Length": "",
        "X-Forwarded-Proto": "",
        "X-Request-ID": "$req_id",
        "Host": url.hostname,
        "X-Original-URL": "$scheme://$http_host$request_uri",
        "X-Original-Method": "$request_method",
        "X-Sent-From": "nginx-ingress-controller",
        "X-Real-IP": "$remote_addr",
        "X-Forwarded-For": "$remote_addr",
        "X-Auth-Request-Redirect": ingress.get("auth-request-redirect", "$request_uri"),
    }
    yield f"location = /_auth_{ingress.id} {{ internal; proxy_pass_request_body off; proxy_http_version 1.1;"
    if method := ingress.get("auth-method"):
        yield f"proxy_method {method};"
        headers |= {"X-Original-URI": "$request_uri", "X-Scheme": "$scheme"}
    yield from set_headers(headers)
    yield from client_headers(owner)
    yield ingress.get("auth-snippet")
    yield f'set $target "{url._replace(netloc=f"127.0.0.1:{FIRST_PORT}").geturl()}"; proxy_pass $target; }}'

    if sign_in := ingress.get("auth-signin"):
        parameter = ingress.get("auth-signin-redirect-param", "rd")
        query = parse_qs(urlsplit(sign_in).query)
        if parameter not in query:
            sign_in += f"{'&' if query else '?'}{parameter}=$scheme://$http_host$escaped_request_uri"
        yield f"location @{ingress.id} {{ add_header Set-Cookie $auth_cookie;"
        yield from cors(ingress)
        yield f"return 302 {sign_in}; }}"


def authentication(ingress: Ingress) -> Iterator[str]:
    if ingress.get("auth-url"):
        always = "always" if ingress.is_on("auth-always-set-cookie") else ""
        yield f"auth_request /_auth_{ingress.id}; auth_request_set $auth_cookie $upstream_http_set_cookie;"
        yield f"add_header Set-Cookie $auth_cookie {always};"
        for number, name in enumerate(ingress.words("auth-response-headers")):
            yield f"auth_request_set $auth{number} $upstream_http_{name.lower().replace('-', '_')};"
            yield f"proxy_set_header {name} $auth{number};"
        if ingress.get("auth-signin"):
            yield f"error_page 401 = @{ingress.id};"
    if ingress.get("auth-type") == "basic":
        users = f"{ingress.secret('auth-secret')}.{ingress.get('auth-secret-type', 'auth-file')}"
        yield f'auth_basic "{ingress.get("auth-realm")}"; auth_basic_user_file {users};'
        yield from set_headers({"Authorization": ""})


def rates(ingress: Ingress) -> dict[str, int]:
    """Returns the limits of requests by their unit."""
    return {unit: int(count) for unit in "sm" if (count := ingress.get(f"limit-rp{unit}"))}


def zones(ingress: Ingress) -> Iterator[str]:
    if not (rates(ingress) or ingress.get("limit-connections")):
        return
    exempt = " ".join(f"{it} 1;" for it in ingress.words("limit-allowlist", "limit-whitelist"))
    yield f"geo $exempt_{ingress.id} {{ default 0; {exempt} }}"
    yield f'map $exempt_{ingress.id} $key_{ingress.id} {{ 0 $binary_remote_addr; 1 ""; }}'
    yield f"limit_conn_zone $key_{ingress.id} zone={ingress.id}:1m;"
    for unit, count in rates(ingress).items():
        yield f"limit_req_zone $key_{ingress.id} zone={ingress.id}{unit}:1m rate={count}r/{unit};"


def limits(ingress: Ingress) -> Iterator[str]:
    if count := ingress.get("limit-connections"):
        yield f"limit_conn {ingress.id} {count};"
    for unit, count in rates(ingress).items():
        burst = count * int(ingress.get("limit-burst-multiplier", "5"))
        yield f"limit_req zone={ingress.id}{unit} burst={burst} nodelay;"
    yield f"client_max_body_size {ingress.get('proxy-body-size', '1m')};"
    for name, default in {"connect": "5", "send": "60", "read": "60"}.items():
        yield f"proxy_{name}_timeout {ingress.get(f'proxy-{name}-timeout', default)}s;"
    for name, default in {"buffering": "off", "request-buffering": "on", "http-version": "1.1"}.items():
        yield f"proxy_{name.replace('-', '_')} {ingress.get(f'proxy-{name}', default)};"


def redirect(ingress: Ingress) -> str:
    """A temporal redirect replaces a permanent one."""
    directive = ""
    for kind, default, highest in [("permanent", 301, 308), ("temporal", 302, 307)]:
        if url := ingress.get(f"{kind}-redirect"):
            code = int(ingress.get(f"{kind}-redirect-code", "0"))
            directive = f"return {code if 300 <= code <= highest else default} {url};"
    return directive


def backend_tls(ingress: Ingress) -> Iterator[str]:
    if secret := ingress.secret("proxy-ssl-secret"):
        yield f"proxy_ssl_trusted_certificate ca.crt; proxy_ssl_verify {ingress.get('proxy-ssl-verify', 'off')};"
        yield f"proxy_ssl_name {ingress.get('proxy-ssl-name')};"
        yield f"proxy_ssl_server_name {ingress.get('proxy-ssl-server-name', 'off')};"
        yield f"proxy_ssl_certificate {secret}.crt; proxy_ssl_certificate_key {secret}.key;"


def location(path: str, ingress: Ingress, owner: Ingress | None, has_tls: bool) -> Iterator[str]:
    yield f"set $namespace default; set $ingress_name {ingress.name};"
    yield f"set $service_name {ingress.service}; set $service_port 80;"
    yield 'more_set_headers "Strict-Transport-Security: $hsts";'
    yield from (f"deny {it};" for it in ingress.words("denylist-source-range"))
    if allowed := ingress.words("allowlist-source-range", "whitelist-source-range"):
        yield " ".join(f"allow {it};" for it in allowed) + " deny all;"
    yield from cors(ingress)
    yield from authentication(ingress)
    yield from limits(ingress)
    yield from client_headers(owner)
    host = ingress.get("upstream-vhost", "$http_host")
    yield from set_headers({**FORWARDED, "Host": host}, "grpc" if ingress.is_grpc else "proxy")
    yield ingress.get("configuration-snippet")
    yield f"satisfy {ingress.get('satisfy', 'all')};"
    yield redirect(ingress)

    uri = "$request_uri" if ingress.is_on("preserve-trailing-slash") else "$trimmed_uri"
    if ingress.is_on("force-ssl-redirect") or (has_tls and ingress.is_on("ssl-redirect", "true")):
        yield f"if ($scheme = http) {{ return 308 https://$host{uri}; }}"
    prefix = ingress.get("x-forwarded-prefix")
    if ingress.rewrites(path):
        yield f"rewrite {quoted('(?i)' + path)} {ingress.get('rewrite-target')} break;"
        yield from set_headers({"X-Forwarded-Prefix": prefix} if prefix else {})
    yield from backend_tls(ingress)


def proxy_pass(ingress: Ingress) -> str:
    if ingress.is_grpc:
        return f"grpc_pass grpc://127.0.0.1:{ingress.port};"
    scheme = {"HTTP": "http", "HTTPS": "https", "AUTO_HTTP": "$scheme"}[ingress.get("backend-protocol", "HTTP")]
    return f"proxy_pass {scheme}://127.0.0.1:{ingress.port};"


def certificate(host: str, entries: list[dict]) -> str:
    """Each Secret has the name of the host that its certificate is for."""
    listed = [entry for entry in entries if host in entry.get("hosts", [])]
    return host if any(entry["secretName"] == host for entry in listed[:1] or entries) else "ingress.local"


def first(ingresses: list[Ingress], name: str) -> Ingress | None:
    """Returns the oldest Ingress with a key that holds for the whole host."""
    return next((it for it in ingresses if it.get(name)), None)


def server(host: str, ingresses: list[Ingress]) -> Iterator[str]:
    for ingress in ingresses:
        yield from zones(ingress)
    if any(it.is_on("from-to-www-redirect") for it in ingresses):
        other = host.removeprefix("www.") if host.startswith("www.") else f"www.{host}"
        # Its Lua also writes the scheme's default port.
        yield f"server {{ listen 8080; listen 8443 ssl; server_name {other};"
        yield f"return 308 $scheme://{host}$trimmed_uri; }}"

    aliases = " ".join(alias for it in ingresses for alias in it.words("server-alias"))
    yield f"server {{ listen 8080; listen 8443 ssl; server_name {host} {aliases};"
    entries = it.entries("tls") if (it := first(ingresses, "tls")) else []
    yield "ssl_certificate {0}.crt; ssl_certificate_key {0}.key;".format(certificate(host, entries))
    if owner := first(ingresses, "auth-tls-secret"):
        yield f"ssl_client_certificate {owner.secret('auth-tls-secret')}.crt;"
        yield f"ssl_verify_client {owner.get('auth-tls-verify-client', 'on')};"
    if it := first(ingresses, "server-snippet"):
        yield it.get("server-snippet")
    for ingress in ingresses:
        if root := ingress.get("app-root"):
            yield f"if ($uri = /) {{ return 302 $scheme://$http_host{root}; }}"
        if ingress.get("auth-url"):
            yield from auth_locations(ingress, owner)

    found = locations(ingresses)
    has_regexes = any(ingress.is_regex(path) for path, _, ingress, _ in found)
    for path, is_exact, ingress, has_backend in found:
        yield f"location {'~* ' + quoted('^' + path) if has_regexes else '= ' * is_exact + quoted(path)} {{"
        yield from location(path, ingress, owner, bool(entries))
        yield (proxy_pass(ingress) if has_backend else "") + "}"
    yield "}"


def configuration(hosts: dict[str, list[Ingress]], targets: set[str], peers: str) -> str:
    """`targets` are those of the requests that are redirected to sign in. Fails if an annotation is left out."""
    escaped = " ".join(f'"{target}" "{quote(target, safe="")}";' for target in targets)
    lines = [f"map $request_uri $escaped_request_uri {{ {escaped} }}"]
    lines += [f"server {{ listen {HTTP2_PORT} http2; location / {{ proxy_pass http://127.0.0.1:{FIRST_PORT};"]
    lines += [*set_headers({"Host": "$host", "X-Protocol": "$server_protocol"}), "} }"]
    lines += [line for host, ingresses in hosts.items() for line in server(host, ingresses)]

    if unread := {it.name: it.unread for ingresses in hosts.values() for it in ingresses if it.unread}:
        raise ValueError(f"nginx is not configured for {unread}")
    return COMMON.replace("PEERS", peers) + "\n".join(lines) + "\n}\n"
