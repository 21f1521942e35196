//! Inputs generated from seeds. Generation is deterministic, so that failures are reproducible.

/// Returns the built-in seeds of a target, which supplement the fuzzer findings kept as seeds.
pub fn seeds(target: &str) -> Vec<Vec<u8>> {
    let pod = r#"{"kind":"Pod","apiVersion":"v1","metadata":{"name":"p","labels":{"a":"b"},"managedFields":[{"manager":"m","operation":"Update","apiVersion":"v1","fieldsType":"FieldsV1","fieldsV1":{"f:spec":{"f:containers":{"k:{\"name\":\"a\"}":{".":{},"f:image":{}}}}}}]},"spec":{"containers":[{"name":"a","image":"i","ports":[{"containerPort":80,"protocol":"TCP"}],"resources":{"limits":{"cpu":"100m"}}}],"tolerations":[{"key":"x"}]}}"#;
    let other = r#"{"kind":"Pod","apiVersion":"v1","metadata":{"name":"p","annotations":{"x":null},"$patch":"merge"},"spec":{"containers":[{"name":"a","$patch":"replace"},{"name":"b","image":"j"},{"$setElementOrder/ports":[{"containerPort":80}]}],"$retainKeys":["containers"],"$deleteFromPrimitiveList/finalizers":["f"]}}"#;
    let applied = r#"{"kind":"Pod","apiVersion":"v1","metadata":{"name":"p"},"spec":{"containers":[{"name":"a","image":"k"},{"name":"c"}]}}"#;
    let both = |first: &str, second: &str| [first.as_bytes(), b"\0", second.as_bytes()].concat();
    let text = |texts: &[&str]| texts.iter().map(|text| text.as_bytes().to_vec()).collect();
    match target {
        "json" => text(&[
            pod,
            other,
            "[[[[{\"a\":[1e999,-0,\"\\ud800\"]}]]]]",
            "{\"spec\":{\"containers\":{}},\"a\":tru",
            &"[".repeat(300),
        ]),
        "yaml" => text(&[
            "a: &a [1, 0o17, 017, yes, ~]\nb: *a\nc: {<<: *a}\n",
            "kind: Pod\nmetadata:\n  name: \"x\\x00\"\nspec: {containers: [{name: a, image: |\n  b\n}]}\n",
            "a: &x\n  b: &y [*x]\n---\n- 1\n",
            "a: 'b\nc'#d\ne: {\n\tf: \"it\\'s\ng\"}\n",
            &(0..4).fold("a0: &a0 x\n".to_owned(), |all, n| {
                let list = vec![format!("*a{n}"); 9].join(",");
                format!("{all}a{}: &a{} [{list}]\n", n + 1, n + 1)
            }),
        ]),
        "protobuf" => vec![
            protobuf(pod),
            protobuf(r#"{"kind":"ConfigMap","apiVersion":"v1","metadata":{"name":"c"},"data":{"k":"v"}}"#),
            b"k8s\0\x0a\x08\x0a\x02v1\x12\x02\xff\xff\xff\xff\xff\xff\xff\xff\x7f".to_vec(),
        ],
        "strategic_merge" => vec![both(pod, other), both(other, pod), both(pod, "{\"$patch\":\"delete\"}")],
        "patches" => vec![
            both(
                pod,
                r#"[{"op":"add","path":"/spec/containers/-","value":{}},{"op":"copy","from":"/spec","path":"/spec/x"},{"op":"move","from":"/spec/x","path":"/a~1b~0"},{"op":"test","path":"","value":1},{"op":"remove","path":"/spec/containers/99999999999999999999"}]"#,
            ),
            both(pod, other),
        ],
        "apply" => vec![both(pod, applied), both(applied, pod), both(pod, other)],
        "cel" => text(&[
            "self.b.map(x, x * 2).filter(x, x > 2).exists_one(x, x == 4) && has(self.c.d) ? text.matches('^[a-z]+') : false",
            "[1,2,3].all(i, [1,2,3].all(j, i + j < 10u)) || quantity('1Gi').isGreaterThan(quantity('1M'))",
            "duration('1h') + timestamp('2026-01-01T00:00:00Z') == timestamp('0001-01-01T00:00:00Z')",
            "text.replace('', 'xxxxxxxx').split('').join(text).lowerAscii().substring(3, 999999)",
            "9223372036854775807 + 1 > -9223372036854775808 / -1 || 1 % 0 == 0 || b'\\xff' == bytes('a')",
            "url('http://[::1]:80/x?y=z').getQuery() == {} && cidr('10.0.0.0/8').containsIP(ip('10.1.1.1'))",
            &"(".repeat(500),
            &"!".repeat(500),
            &"[".repeat(200),
        ]),
        "selectors" => text(&[
            "a=b,c!=d,e in (f,g),h notin (i),!j,k",
            "metadata.name=x,status.phase!=Running\\,y",
            "1.5Gi",
            "1e-9223372036854775808",
            r#"{"matchLabels":{"a":"b"},"matchExpressions":[{"key":"c","operator":"In","values":["d"]}]}"#,
        ]),
        "request_path" => text(&[
            "/api/v1/namespaces/a/pods/b/exec?command=x&command=%20y&stdin=true",
            "/apis/apps/v1/watch/namespaces/%2e%2e/deployments//?watch=1&fieldSelector=metadata.name%3Dz",
            "/api/v1/namespaces/n/services/https:s:port/proxy/a/%2F/b/?",
            "//api//v1//namespaces//",
            "/apis/%00/%ff/x",
        ]),
        other => node_seeds(other),
    }
}

fn node_seeds(target: &str) -> Vec<Vec<u8>> {
    match target {
        "bgp" => bgp(),
        "tunnel" => tunnel(),
        "dns" => dns(),
        "resolver" => dns_responses(),
        "firewall" => vec![crate::network::FIREWALL_SEED.into()],
        "nftables" => nftables_rules(),
        "dockerfile" => DOCKERFILES.map(Vec::from).into(),
        "template" => TEMPLATES.map(Vec::from).into(),
        "archive" => LAYERS.iter().flat_map(|layers| layers.split("\n\n")).map(crate::images::tar).collect(),
        "layers" => LAYERS.map(Vec::from).into(),
        "backup" => crate::backups::seeds(),
        "volume" => vec![crate::volumes::seed().expect("a temporary directory")],
        "routes" => crate::routes::SEEDS.map(Vec::from).into(),
        "docker" => crate::docker::SEEDS.map(Vec::from).into(),
        "logs" => crate::logs::SEEDS.map(Vec::from).into(),
        "values" => crate::values::SEEDS.map(Vec::from).into(),
        "config" => crate::files::CONFIG_SEEDS.split("\n\n").map(Vec::from).collect(),
        "component_files" => crate::files::COMPONENT_SEEDS.split("\n\n").map(Vec::from).collect(),
        "client_files" => crate::files::CLIENT_SEEDS.split("\n\n").map(Vec::from).collect(),
        "machine_files" => crate::files::MACHINE_SEEDS.split("\n\n").map(Vec::from).collect(),
        _ => frames(),
    }
}

const DOCKERFILES: [&str; 5] = [
    "# escape=`\nARG V=1.2 W\nFROM a:${V} AS b\nARG V\nENV A=${V#*.} B=\"${V%%.*} ${W:-'x'}\" `\n C=${V//./$V}\nLABEL a=$A${B:?é}",
    "FROM a\nRUN --mount=type=cache,target=/c,uid=1,mode=0755 --mount=type=secret,id=s,required --network=none <<-E cat <<'F'\n\t$A\n\tE\nx\nF\n",
    "FROM a\nCOPY --from=b --chown=1:2 --chmod=755 [\"a*\", \"../b/\"]\nADD --checksum=sha256:00 https://a.example/b?c /\nCOPY <<E /f\n${A+x}\nE",
    "FROM a\nEXPOSE 80 53-54/udp\nHEALTHCHECK --interval=1h2.5s --retries=3 CMD [\"x\"]\nSTOPSIGNAL SIGRTMIN+3\nVOLUME /a\nWORKDIR ../é\nONBUILD RUN x\nSHELL [\"s\"]",
    "**/*.txt\n!a/[^b-d]?\\*\n/../a/**\n",
];

const TEMPLATES: [&str; 4] = [
    "{{range $i, $e := .Env -}} {{$i}}{{if eq $e \"A=1\" 2}}a{{else if not .None}}b{{else}}{{end}}{{end}}{{/* c */}}",
    "{{printf \"%-8.3s|%05d|%.2f|%q|%x%%\" .Id 7 .State.Load `r` -1 | upper | title}}{{.Label \"a\"}}",
    "{{with $s := .State}}{{json $s}}{{$s = slice $.Id 1 4}}{{pad (truncate $s 2) 1 2}}{{end}}{{index .Env 1 | len}}",
    "{{$a := join (split .Id \"\") .Id}}{{$a = print $a $a 1 2.5 nil}}{{or (and 0 1) (lt 1 2)}}",
];

/// See [`crate::images::tar`]. The file `outside` is beside the layers.
const LAYERS: [&str; 5] = [
    "5 d/\n0 d/f text\n1 h d/f\n2 l d\n0 l/g x\n6 p\n\n0 d/.wh.f\n0 d/.wh..wh..opq\n1 k l/g\n0 .wh..wh..opq",
    "2 up ..\n0 up/outside x\n0 ../outside x\n2 o ../outside\n1 h o\n0 o x\n1 i ../outside\n\n1 j up/outside\n0 up/.wh.outside",
    "2 a b\n2 b a\n2 c ../../.\n5 c/\n0 c/.wh.0\n0 a/f x",
    "L n d/../../outside\n0 f x\nK n ../outside\n2 l x\nx n 13 mtime=1.5;25 SCHILY.xattr.user.a=b;12 path=d/e;\n0 g x",
    // A link to a sparse file of a lower layer, which is copied.
    "x n 29 GNU.sparse.size=100000000;22 GNU.sparse.map=9,1;\n0 s x\n\n1 h s",
];

/// Returns the body of an OPEN with both families, graceful restart, and a host name with a domain.
#[must_use]
pub fn bgp_open(as_number: u32) -> Vec<u8> {
    let families = [2, 12, 1, 4, 0, 1, 0, 1, 1, 4, 0, 2, 0, 1];
    let others = [2, 14, 64, 6, 0x80, 120, 0, 1, 1, 0x80, 73, 4, 1, b'h', 1, b'd', 2, 6, 65, 4];
    [&[4, 0x5b, 0xa0, 0, 90, 192, 0, 2, 2, 38][..], &families, &others, &as_number.to_be_bytes()].concat()
}

/// Returns the bodies of BGP messages. The first is an UPDATE for 10.0.2.0/24.
fn bgp() -> Vec<Vec<u8>> {
    let update = |withdrawn: &[u8], attributes: &[&[u8]], announced: &[u8]| {
        let sized = |bytes: &[u8]| [&(bytes.len() as u16).to_be_bytes(), bytes].concat();
        [sized(withdrawn), sized(&attributes.concat()), announced.to_vec()].concat()
    };
    let path: &[u8] = &[0x40, 1, 1, 0, 0x40, 2, 6, 2, 1, 0, 0, 0xfc, 1, 0x40, 3, 4, 192, 0, 2, 2];
    let internal = [
        0x40, 5, 4, 0, 0, 0, 100, 0x80, 9, 4, 192, 0, 2, 3, 0x80, 10, 4, 1, 1, 1, 1, 0xd0, 8, 0, 4, 0xff, 0xff, 0xff, 1,
    ];
    let ipv6 = [&[0x80, 14, 25, 0, 2, 1, 16, 0xfd][..], &[1; 15], &[0, 24, 0xfd, 0, 2]].concat();
    vec![
        update(&[], &[path], &[24, 10, 0, 2]),
        update(&[16, 10, 3], &[path, &internal], &[32, 10, 0, 3, 1, 0, 8, 11]),
        update(&[], &[path, &ipv6, &[0x80, 15, 5, 0, 2, 1, 8, 0xfd]], &[]),
        update(&[], &[], &[]),
        bgp_open(64512),
        [&[0xff; 16][..], &[0, 21, 3, 6, 2]].concat(),
    ]
}

/// Returns IP packets, of which the first may pass, and one WireGuard message of each type.
fn tunnel() -> Vec<Vec<u8>> {
    let ipv4 = |source| [&[0x45, 0, 0, 24][..], &[0; 8], &[10, 0, source, 2], &[10, 0, 2, 2], b"data"].concat();
    let wireguard = [(1, 148), (2, 92), (3, 64), (4, 48)]
        .map(|(kind, bytes)| [vec![kind, 0, 0, 0, 1, 1, 0, 0], vec![1; bytes - 8]].concat());
    [ipv4(1), ipv4(3), [&[0x45, 0, 0, 0], &ipv4(1)[4..]].concat(), [&[0x60, 0, 0, 0, 0, 2][..], &[0xfd; 36]].concat()]
        .into_iter()
        .chain(wireguard)
        .collect()
}

/// Returns queries, with and without EDNS. The first is for a Service's address.
fn dns() -> Vec<Vec<u8>> {
    let query = |name: &str, kind: u8, edns: &[u8]| {
        let labels = name.split('.').flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat());
        let header = [0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, u8::from(!edns.is_empty())];
        [&header[..], &labels.collect::<Vec<_>>(), &[0, 0, kind, 0, 1], edns].concat()
    };
    let edns = [0, 0, 41, 16, 0, 0, 0, 0x80, 0, 0, 11, 0, 8, 0, 7, 0, 1, 24, 0, 10, 0, 1];
    vec![
        query("web.a.svc.cluster.local", 1, &[]),
        query("all.a.svc.cluster.local", 255, &[]),
        query("_http._tcp.all.a.svc.cluster.local", 33, &edns),
        query("loop.a.svc.cluster.local", 28, &edns),
        query("10-0-1-2.a.pod.cluster.local", 1, &[]),
        query("5.0.96.10.in-addr.arpa", 12, &[]),
        query(&format!("5.{}d.f.ip6.arpa", "0.".repeat(29)), 12, &[]),
        // A name that points to itself.
        vec![0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0xc0, 12, 0, 1, 0, 1],
    ]
}

/// Returns a response with a CNAME and an address, and an error that is a bare header.
fn dns_responses() -> Vec<Vec<u8>> {
    let header = [0, 1, 0x81, 0x80, 0, 1, 0, 2, 0, 0, 0, 0];
    let question = b"\x01a\x04test\0\0\x01\0\x01";
    let alias = [0xc0, 12, 0, 5, 0, 1, 0, 0, 0, 60, 0, 4, 1, b'b', 0xc0, 14];
    let address = [0xc0, 36, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 192, 0, 2, 7];
    vec![[&header[..], question, &alias, &address].concat(), vec![0, 1, 0x81, 0x82, 0, 0, 0, 0, 0, 0, 0, 0]]
}

/// Returns two rules that accept port 80, by a comparison and by iptables' `multiport`, and one that tests the source.
fn nftables_rules() -> Vec<Vec<u8>> {
    let attribute = |kind: u16, payload: &[u8]| {
        let length = u16::try_from(4 + payload.len()).expect("a short seed");
        let mut bytes = [&length.to_ne_bytes(), &kind.to_ne_bytes(), payload].concat();
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    };
    let number = |kind, value: u32| attribute(kind, &value.to_be_bytes());
    let value = |kind, bytes: &[u8]| attribute(kind, &attribute(1, bytes));
    let expression = |name: &str, data: &[Vec<u8>]| {
        attribute(1, &[attribute(1, name.as_bytes()), attribute(2, &data.concat())].concat())
    };
    let load = |header, offset, bytes| expression("payload", &[number(2, header), number(3, offset), number(4, bytes)]);
    let equals = |bytes: &[u8]| expression("cmp", &[number(2, 0), value(3, bytes)]);
    let accept = || expression("immediate", &[attribute(2, &attribute(2, &number(1, 1)))]);

    let ports = [&[1, 1], &80_u16.to_ne_bytes(), &[0; 44][..]].concat();
    let multiport = expression("match", &[attribute(1, b"multiport"), attribute(3, &ports)]);
    let mask = expression("bitwise", &[value(4, &[255, 0, 0, 0]), value(5, &[0; 4])]);
    vec![
        [expression("meta", &[number(2, 16)]), equals(&[6]), load(2, 2, 2), equals(&[0, 80]), accept()].concat(),
        [multiport, accept()].concat(),
        [load(1, 12, 4), mask, equals(&[127, 0, 0, 0]), accept()].concat(),
    ]
}

fn protobuf(json: &str) -> Vec<u8> {
    let object = coracle_json::from_str(json).expect("seeds are JSON");
    coracle_api_schema::proto::encode(&object, coracle_api_schema::builtin()).expect("seeds can be encoded")
}

/// Returns WebSocket and SPDY frames.
fn frames() -> Vec<Vec<u8>> {
    vec![
        // WebSocket: a masked five-byte text frame, a ping and a close.
        vec![0x81, 0x85, 1, 2, 3, 4, b'i' ^ 1, b'e' ^ 2, b'o' ^ 3, b'l' ^ 4, b'p' ^ 1, 0x89, 0x80, 0, 0, 0, 0, 0x88, 0],
        vec![0x02, 0x7f, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0],
        vec![0x82, 0x7e, 0, 4, 1, 2, 3, 4, 0x00, 0x00],
        // SPDY: a stream whose headers are not valid zlib, then data, settings, ping, goaway and window update frames.
        vec![0x80, 3, 0, 1, 1, 0, 0, 12, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0x78, 0x9c],
        vec![0, 0, 0, 1, 1, 0, 0, 3, 1, 2, 3, 0x80, 3, 0, 6, 0, 0, 0, 4, 0, 0, 0, 1],
        vec![0x80, 3, 0, 4, 0, 0, 0, 12, 0xff, 0xff, 0xff, 0xff, 0, 0, 0, 4, 0, 0, 0, 9],
        vec![0x80, 3, 0, 9, 0, 0, 0, 8, 0, 0, 0, 1, 0x7f, 0xff, 0xff, 0xff, 0x80, 3, 0, 7, 0, 0, 0, 8, 0, 0, 0, 0],
    ]
}

/// A pseudorandom number generator. Source: xorshift64*.
pub struct Rng(u64);

impl Rng {
    /// Creates a generator. Equal seeds give equal sequences.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(seed | 1)
    }

    fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        let high = self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33;
        usize::try_from(high).unwrap_or(0) % bound.max(1)
    }
}

/// Byte sequences that tend to trigger decoder bugs.
const INTERESTING_BYTES: [&[u8]; 16] = [
    b"\0",
    b"\xff\xff\xff\xff",
    b"null",
    b"{}",
    b"[]",
    b"\"",
    b"\\u0000",
    b"-1",
    b"9223372036854775808",
    b"1e400",
    b"$patch",
    b"..",
    b"%",
    b"*a",
    b"\x80",
    b"{\"\":",
];

/// Returns a random seed with a few mutations applied.
#[must_use]
pub fn mutated(seeds: &[Vec<u8>], rng: &mut Rng) -> Vec<u8> {
    let pick = |rng: &mut Rng| seeds.get(rng.below(seeds.len())).cloned().unwrap_or_default();
    let mut data = pick(rng);
    for _ in 0..=rng.below(6) {
        let at = rng.below(data.len() + 1);
        match rng.below(6) {
            0 if at < data.len() => data[at] ^= 1 << rng.below(8),
            1 => {
                let end = (at + 1 + rng.below(16)).min(data.len());
                data.drain(at.min(end)..end);
            }
            2 => drop(data.splice(at..at, INTERESTING_BYTES[rng.below(INTERESTING_BYTES.len())].iter().copied())),
            3 => {
                let other = pick(rng);
                let from = rng.below(other.len() + 1);
                data.truncate(at);
                data.extend_from_slice(&other[from..]);
            }
            4 => {
                let end = (at + rng.below(64)).min(data.len());
                let chunk: Vec<u8> = data[at.min(end)..end].repeat(1 + rng.below(4));
                drop(data.splice(at..at, chunk));
            }
            _ => data.truncate(data.len().max(1) - rng.below(data.len().max(1)).min(8)),
        }
    }
    data
}
