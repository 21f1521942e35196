//! Matches the server names of credentials against images. Source: Kubernetes `pkg/credentialprovider/keyring.go`.

const DOCKER_HUB: &str = "docker.io";
const DOCKER_HUB_ALIASES: [&str; 2] = ["index.docker.io", "registry-1.docker.io"];

/// Returns the values whose server name matches `image`, the most specific first.
///
/// A name matches if the ports are equal, each DNS label matches (`*` stands for any part of one label), and its path
/// is a prefix of the image's. The scheme and a leading `/v1` or `/v2` are ignored.
pub fn lookup<T>(entries: impl IntoIterator<Item = (String, T)>, image: &str) -> Vec<T> {
    let repository = repository(image);
    let entries = entries.into_iter().map(|(server, value)| (normalize_server(&server), value));
    let mut found: Vec<_> = entries.filter(|(pattern, _)| matches(pattern, &repository)).collect();
    found.sort_by(|(left, _), (right, _)| right.cmp(left));
    found.into_iter().map(|(_, value)| value).collect()
}

/// Returns the fully qualified repository of an image: `docker.io/library/nginx` for `nginx:1`.
#[must_use]
pub fn repository(image: &str) -> String {
    let name = image.split('@').next().unwrap_or_default();
    let name = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(name, _)| name);
    let (host, path) = match name.split_once('/') {
        Some((host, path)) if host.contains(['.', ':']) || host == "localhost" => (normalize_host(host), path),
        _ => (DOCKER_HUB.to_owned(), name),
    };
    let library = if host == DOCKER_HUB && !path.contains('/') { "library/" } else { "" };
    format!("{host}/{library}{path}")
}

/// Whether a server name, such as a provider's `matchImages` entry, matches a normalized repository.
pub(crate) fn server_matches(server: &str, repository: &str) -> bool {
    matches(&normalize_server(server), repository)
}

fn normalize_host(host: &str) -> String {
    let host = host.to_ascii_lowercase();
    if DOCKER_HUB_ALIASES.contains(&host.as_str()) { DOCKER_HUB.to_owned() } else { host }
}

/// Returns `host[:port][/path]`.
fn normalize_server(server: &str) -> String {
    let server = server.strip_prefix("https://").or_else(|| server.strip_prefix("http://")).unwrap_or(server);
    let server = server.split(['?', '#']).next().unwrap_or_default();
    let (authority, path) = split_path(server);
    let host = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
    let without_version = ["/v1", "/v2"].iter().find_map(|version| path.strip_prefix(version));
    let path = without_version.filter(|rest| rest.is_empty() || rest.starts_with('/')).unwrap_or(path);
    format!("{}{}", normalize_host(host), if path == "/" { "" } else { path })
}

fn split_path(name: &str) -> (&str, &str) {
    name.split_at(name.find('/').unwrap_or(name.len()))
}

fn split_port(authority: &str) -> (&str, &str) {
    authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).unwrap_or((authority, ""))
}

fn matches(pattern: &str, repository: &str) -> bool {
    let (pattern_authority, pattern_path) = split_path(pattern);
    let (authority, path) = split_path(repository);
    let (pattern_host, pattern_port) = split_port(pattern_authority);
    let (host, port) = split_port(authority);
    pattern_port == port
        && path.starts_with(pattern_path)
        && pattern_host.split('.').count() == host.split('.').count()
        && pattern_host.split('.').zip(host.split('.')).all(|(glob, label)| label_matches(glob, label))
}

fn label_matches(glob: &str, label: &str) -> bool {
    let Some((prefix, rest)) = glob.split_once('*') else { return glob == label };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let Some(inner) = label.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix)) else { return false };
    middle.split('*').try_fold(inner, |rest, part| rest.split_once(part).map(|(_, after)| after)).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_server_names_as_the_kubelet_does() {
        for (server, image, expected) in [
            ("https://index.docker.io/v1/", "nginx:1.2", true),
            ("index.docker.io", "docker.io/team/app", true),
            ("docker.io", "team/app", true),
            ("docker.io/library", "nginx", true),
            ("registry-1.docker.io", "index.docker.io/library/nginx", true),
            ("https://index.docker.io/v1/", "quay.io/app", false),
            ("https://index.docker.io/v1/", "localhost/app", false),
            ("myregistry", "myregistry/app", false),
            ("registry.example:5000", "registry.example:5000/a/b:1", true),
            ("registry.example:5000", "registry.example/a", false),
            ("registry.example", "registry.example:5000/a", false),
            ("http://registry.example/", "registry.example/a", true),
            ("https://registry.example/v2", "registry.example/a", true),
            ("https://registry.example/v2/team", "registry.example/team/a", true),
            ("https://registry.example/v2/team", "registry.example/other/a", false),
            ("registry.example/v2team", "registry.example/team/a", false),
            ("https://me@Registry.Example?x=1", "registry.example/a", true),
            ("registry.example:5000/a", "registry.example:5000/a/b@sha256:00", true),
            ("registry.example:5000/a/c", "registry.example:5000/a/b", false),
            ("registry.example/team", "registry.example/team-b/a", true),
            ("registry.example/team/", "registry.example/team-b/a", false),
            ("*.example.com", "r.example.com/x", true),
            ("*.example.com", "a.r.example.com/x", false),
            ("*.example.com", "example.com/x", false),
            ("example.com", "r.example.com/x", false),
            ("*.dkr.ecr.*.example.com", "1.dkr.ecr.eu.example.com/x", true),
            ("app*.example.*:8080", "app1.example.io:8080/x", true),
            ("*-docker.pkg.example", "eu-docker.pkg.example/x", true),
            ("a*b*c.example", "axxbyc.example/x", true),
            ("a*b*c.example", "axxc.example/x", false),
            ("[::1]:5000", "[::1]:5000/a", true),
            ("[::1]", "[::1]:5000/a", false),
            ("", "nginx", false),
        ] {
            assert_eq!(!lookup([(server.to_owned(), ())], image).is_empty(), expected, "{server} {image}");
        }
    }

    #[test]
    fn returns_the_most_specific_entry_first() {
        let servers = ["*.example", "r.example", "r.example/a/b", "https://r.example", "r.example/a"];
        let found = lookup(servers.map(|server| (server.to_owned(), server)), "r.example/a/b:1");
        assert_eq!(found, ["r.example/a/b", "r.example/a", "r.example", "https://r.example", "*.example"]);
    }

    #[test]
    fn normalizes_repository_names() {
        let same =
            ["nginx:1", "library/nginx@sha256:00", "docker.io/nginx", "index.docker.io/library/nginx:1@sha256:00"];
        assert_eq!(same.map(repository), ["docker.io/library/nginx"; 4]);
        assert_eq!(repository("localhost/a/b:1"), "localhost/a/b");
        assert_eq!(repository("r.example:5000/a"), "r.example:5000/a");
    }
}
