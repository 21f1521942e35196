"""Writes the nginx.conf that ingress-nginx would for some Ingresses, with its default settings.

Its Lua is replaced by directives: the redirect to HTTPS, HSTS and the choice of the certificate.
Snippets go in as they are.
"""

from collections.abc import Iterator

COMMON = """
load_module PEERS/lib/nginx/modules/ngx_http_headers_more_filter_module.so;
user root; daemon off; master_process off; pid nginx.pid; events {}
http {
  access_log off; default_type text/html; port_in_redirect off; root nowhere;
  client_body_temp_path t1; proxy_temp_path t2; fastcgi_temp_path t3; uwsgi_temp_path t4; scgi_temp_path t5;
  more_clear_headers Server; proxy_http_version 1.1; proxy_redirect off;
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


def paths(ingress: dict) -> Iterator[tuple[str, str]]:
    """Yields the type and the text of each path. Without a type it is ImplementationSpecific."""
    for path in ingress.get("paths", ["Prefix /"]):
        kind, _, text = path.rpartition(" ")
        yield kind or "ImplementationSpecific", text


def quoted(text: str) -> str:
    return '"' + text.replace("\\", "\\\\") + '"'


def is_regex(ingress: dict, path: str) -> bool:
    return ingress.get("use-regex") == "true" or ingress.get("rewrite-target", path) != path


def locations(ingresses: list[dict]) -> list[tuple[str, bool, dict, int | None]]:
    """Returns the path, whether it is exact, the Ingress and the number of the backend, longest first."""
    written = [(kind, path, it, number) for number, it in enumerate(ingresses) for kind, path in paths(it)]
    exact = {path for kind, path, _, _ in written if kind == "Exact"}
    found = []
    for kind, path, ingress, number in written:
        if kind == "Prefix" and path != "/" and not is_regex(ingress, path):
            found.append((path.removesuffix("/") + "/", False, ingress, number))
            if path not in exact:
                found.append((path, True, ingress, number))
        else:
            found.append((path, kind == "Exact", ingress, number))
    if not any(path == "/" and not is_exact for path, is_exact, _, _ in found):
        found.append(("/", False, ingresses[0], None))
    return sorted(found, key=lambda it: (len(it[0]), it[0]), reverse=True)


def protection(ingress: dict, number: int | None) -> Iterator[str]:
    if ranges := ingress.get("whitelist-source-range"):
        yield f"allow {ranges}; deny all;"
    if "auth-type" in ingress:
        yield 'auth_basic "Staff"; auth_basic_user_file users; proxy_set_header Authorization "";'
    if "auth-url" in ingress:
        yield f"auth_request /_auth{number};"
        yield "auth_request_set $user $upstream_http_x_user; proxy_set_header X-User $user;"
    if "auth-tls-secret" in ingress:
        yield "proxy_set_header ssl-client-cert $ssl_client_escaped_cert;"
        yield "proxy_set_header ssl-client-verify $ssl_client_verify;"
    yield f"satisfy {ingress.get('satisfy', 'all')};"


def location(path: str, ingress: dict, number: int | None, has_tls: bool) -> Iterator[str]:
    yield f"set $namespace default; set $service_name s{number}; set $service_port 80;"
    yield 'more_set_headers "Strict-Transport-Security: $hsts";'
    yield from protection(ingress, number)
    yield f"client_max_body_size {ingress.get('proxy-body-size', '1m')};"
    yield f"proxy_request_buffering {ingress.get('proxy-request-buffering', 'on')};"
    for name, value in {**FORWARDED, "Host": ingress.get("upstream-vhost", "$http_host")}.items():
        yield f'proxy_set_header {name} "{value}";'
    yield ingress.get("configuration-snippet", "")
    if url := ingress.get("permanent-redirect"):
        yield f"return 301 {url};"
    if ingress.get("force-ssl-redirect") == "true" or (has_tls and ingress.get("ssl-redirect") != "false"):
        yield "if ($scheme = http) { return 308 https://$host$trimmed_uri; }"
    if ingress.get("rewrite-target", path) != path:
        yield f"rewrite {quoted('(?i)' + path)} {ingress['rewrite-target']} break;"
    if number is not None:
        yield f"proxy_pass http://127.0.0.1:{9000 + number};"


def certificate(host: str, entries: list[dict]) -> str:
    """Each Secret has the name of the host that its certificate is for."""
    listed = [entry for entry in entries if host in entry.get("hosts", [])]
    return host if any(entry["secretName"] == host for entry in listed[:1] or entries) else "ingress.local"


def server(host: str, ingresses: list[dict]) -> Iterator[str]:
    aliases = " ".join(it.get("server-alias", "") for it in ingresses)
    yield f"server {{ listen 8080; listen 8443 ssl; server_name {host} {aliases};"
    entries = next((it["tls"] for it in ingresses if "tls" in it), [])
    yield "ssl_certificate {0}.crt; ssl_certificate_key {0}.key;".format(certificate(host, entries))
    yield next((it["server-snippet"] for it in ingresses if "server-snippet" in it), "")
    for number, ingress in enumerate(ingresses):
        if root := ingress.get("app-root"):
            yield f"if ($uri = /) {{ return 302 $scheme://$http_host{root}; }}"
        if "auth-url" in ingress:
            yield f"location = /_auth{number} {{ internal; proxy_pass http://127.0.0.1:9000/auth;"
            yield ingress.get("auth-snippet", "") + "}"
        if "auth-tls-secret" in ingress:
            yield "ssl_client_certificate ca.crt; ssl_verify_client on;"

    found = locations(ingresses)
    has_regexes = any(is_regex(ingress, path) for path, _, ingress, _ in found)
    for path, is_exact, ingress, number in found:
        yield f"location {'~* ' + quoted('^' + path) if has_regexes else '= ' * is_exact + quoted(path)} {{"
        yield from location(path, ingress, number, bool(entries))
        yield "}"
    yield "}"


def configuration(cases: dict, peers: str) -> str:
    lines = [line for host, case in cases.items() for line in server(host, case["ingresses"])]
    return COMMON.replace("PEERS", peers) + "\n".join(lines) + "\n}\n"
