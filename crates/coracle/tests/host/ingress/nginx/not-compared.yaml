# The honored annotations that cases.yaml lacks, each with the reason. A test in plan-routes checks that there is no other.

- reason: Lua chooses the endpoint and sets the cookie. nginx itself has no sticky cookie.
  names: [affinity, affinity-mode, session-cookie-change-on-failure, session-cookie-domain, session-cookie-expires,
    session-cookie-max-age, session-cookie-name, session-cookie-path, session-cookie-samesite, session-cookie-secure]
- reason: Lua chooses between the backends. The template has no directive for a canary.
  names: [canary, canary-by-cookie, canary-by-header, canary-by-header-pattern, canary-by-header-value, canary-weight, canary-weight-total]
- reason: They configure the balancer in Lua, and change no directive.
  names: [load-balance, service-upstream, upstream-hash-by]
- reason: A TCP proxy in the controller's own process relays the connection, which never reaches nginx.
  names: [ssl-passthrough]
- reason: ingress-nginx does not have it. It is read as denylist-source-range, so that the addresses are not admitted.
  names: [blacklist-source-range]
- reason: They act in the handshake, and need chains and TLS versions that the comparison's peers lack. The proxy's own tests have those.
  names: [auth-tls-verify-depth, proxy-ssl-protocols, proxy-ssl-verify-depth]
