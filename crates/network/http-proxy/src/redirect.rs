//! Redirects for clients that reach ports 80 and 443 through a relay on other ports.

/// Returns `location` with the relay's port, if the client has used the relay and is sent to the same site.
pub(crate) fn location(location: &str, authority: &str, [http, https]: [u16; 2]) -> Option<String> {
    let (own_host, own_port) = authority.rsplit_once(':')?;
    let (scheme, rest) = location.split_once("://")?;
    let (host, target) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let port = match scheme {
        "http" => http,
        "https" => https,
        _ => return None,
    };

    let is_own = host.trim_start_matches("www.").eq_ignore_ascii_case(own_host.trim_start_matches("www."));
    let is_relayed = [http, https].contains(&own_port.parse().ok()?) && (is_own || host.ends_with(".localhost"));
    is_relayed.then(|| format!("{scheme}://{host}:{port}{target}"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_relays_clients_get_its_ports() {
        for (location, authority, expected) in [
            ("https://a.test/x?y", "a.test:20080", Some("https://a.test:20443/x?y")),
            ("http://b.localhost", "a.test:20443", Some("http://b.localhost:20080")),
            ("https://a.test/", "a.test", None),
            ("https://a.test:8443/", "a.test:20080", None),
            ("https://b.test/", "a.test:20080", None),
            ("/login?to=http://a.test", "a.test:20080", None),
        ] {
            assert_eq!(super::location(location, authority, [20080, 20443]).as_deref(), expected);
        }
    }
}
