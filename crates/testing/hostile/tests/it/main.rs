//! Runs every decoder on inputs generated from seeds, checking for panics, invariant violations and slow inputs.

#![allow(clippy::disallowed_methods)]

use std::panic::catch_unwind;
use std::time::{Duration, Instant};

use coracle_host_net::PortAccess;
use coracle_hostile::corpus::{Rng, mutated, seeds};
use coracle_hostile::{TARGETS, files};

/// Number of inputs per target. Set `HOSTILE_INPUTS` to run more, and `HOSTILE_TARGET` to run one target.
const INPUTS: u64 = 200;
/// Time limit per input, allowing for an unoptimized build on a busy machine.
const TIME_MAX: Duration = Duration::from_secs(60);

fn check(name: &str, target: fn(&[u8]), input: &[u8]) {
    let started = Instant::now();
    let outcome = catch_unwind(|| target(input));
    assert!(outcome.is_ok(), "{name} fails for {:?}", String::from_utf8_lossy(input));
    assert!(started.elapsed() < TIME_MAX, "{name} hangs on {:?}", String::from_utf8_lossy(input));
}

#[test]
fn decoders_survive_hostile_input() {
    let inputs = std::env::var("HOSTILE_INPUTS").ok().and_then(|text| text.parse().ok()).unwrap_or(INPUTS);
    let first: u64 = std::env::var("CORACLE_TEST_SEED").map_or(0, |seed| seed.parse().expect("a number"));
    let only = std::env::var("HOSTILE_TARGET").ok();
    let chosen = TARGETS.into_iter().filter(|(name, _)| only.as_ref().is_none_or(|only| only == name));
    let checks = chosen.map(|(name, target)| {
        std::thread::Builder::new().stack_size(2 << 20).spawn(move || {
            let seeds = seeds(name);
            seeds.iter().for_each(|seed| check(name, target, seed));
            for number in first..first + inputs {
                check(name, target, &mutated(&seeds, &mut Rng::new(number.wrapping_mul(0x9e37_79b9_7f4a_7c15))));
            }
        })
    });
    let failed = checks.collect::<Vec<_>>().into_iter().map(|check| check.expect("a thread").join());
    let failed: Vec<_> = failed.filter_map(Result::err).collect();
    assert!(failed.is_empty(), "{} targets fail", failed.len());
}

/// A seed that is rejected at its first byte would test nothing.
#[test]
fn seeds_get_through_their_decoders() {
    let first = |target| seeds(target).swap_remove(0);
    let message = |kind: u8, body: &[u8]| [&[0xff; 16][..], &[0, 19 + body.len() as u8, kind], body].concat();
    let session = [message(1, &coracle_hostile::corpus::bgp_open(64513)), message(4, &[]), message(2, &first("bgp"))];
    assert_eq!(coracle_hostile::network::bgp_routes(64513, &session.concat(), 7), ["10.0.2.0/24"]);
    assert_eq!(coracle_network::overlay::internals::deliveries(&first("tunnel")), [first("tunnel")]);
    assert!(
        coracle_hostile::network::dns_response(&first("dns"))
            .is_some_and(|response| response.ends_with(&[10, 96, 0, 5]))
    );
    let dockerfile = b"FROM a\nENV A=b\nCOPY <<E /f\n$A\nE";
    coracle_dockerfile::internals::plan(dockerfile).expect("a valid Dockerfile");
    for template in seeds("template") {
        coracle_format::Template::parse(std::str::from_utf8(&template).expect("text")).expect("a valid template");
    }
    let sparse = seeds("archive").into_iter().nth_back(1).expect("the sparse file");
    let dir = tempfile::tempdir().expect("a directory");
    coracle_image::internals::unpack(sparse.as_slice(), dir.path(), &[], Default::default()).expect("a valid layer");
    assert_eq!(dir.path().join("s").metadata().expect("a file").len(), 100_000_000);
}

#[test]
fn seeds_of_backups_routes_and_docker_bodies_are_accepted() {
    coracle_backup::internals::verify(&seeds("backup")[1]).expect("a valid backup");

    let targets = coracle_hostile::routes::targets(&String::from_utf8_lossy(&seeds("routes")[0]));
    assert_eq!(targets[0], "/d?h=ingress.test");

    // Two containers and a network.
    for (seed, kind) in seeds("docker").iter().zip([0, 0, 1]) {
        let body = coracle_api_meta::yaml::all(&String::from_utf8_lossy(seed)).expect("YAML").remove(0);
        assert!(coracle_engine_api::internals::accepts(&body)[kind], "{body}");
    }
}

#[test]
fn seeds_of_files_are_accepted() {
    let rejected = |target, accepts: fn(&[u8]) -> bool| {
        seeds(target).into_iter().filter(move |seed| !accepts(seed)).map(String::from_utf8)
    };
    let all = rejected("config", files::config)
        .chain(rejected("component_files", files::components))
        .chain(rejected("client_files", files::clients));
    assert_eq!(Vec::from_iter(all), []);
}

#[test]
fn each_seed_of_a_machines_files_is_accepted_by_its_reader() {
    let seeds = seeds("machine_files");
    let accepted = Vec::from_iter(seeds.iter().enumerate().map(|(index, seed)| files::machine(seed)[index]));
    assert_eq!(accepted, [true; 6]);
}

#[test]
fn seeds_of_logs_volumes_responses_and_firewalls_are_accepted() {
    for seed in seeds("logs") {
        assert!(coracle_hostile::logs::logs(&seed), "{}", String::from_utf8_lossy(&seed));
    }
    assert!(coracle_hostile::volumes::passes(&seeds("volume")[0]));

    assert_eq!(coracle_resolve::internals::addresses(&seeds("resolver")[0]), Some(vec![[192, 0, 2, 7].into()]));
    assert_eq!(coracle_hostile::network::firewall(&seeds("firewall")[0]), [PortAccess::Open, PortAccess::Blocked]);
    let rules = Vec::from_iter(seeds("nftables").iter().map(|rule| coracle_hostile::network::nftables(rule)));
    let only_80 = [PortAccess::Open, PortAccess::Blocked];
    assert_eq!(rules, [only_80, only_80, [PortAccess::Blocked; 2]]);
}

/// Each of these would take gigabytes, or hours.
#[test]
fn short_texts_cannot_grow_without_bounds() {
    let large = format!("FROM a\nENV A=x\n{}", "ENV A=$A$A\n".repeat(19));
    for rest in
        ["ENV A=${A//x/$A}".to_owned(), format!("LABEL {}", "a=$A ".repeat(20_000)), "ARG B=$A\n".repeat(20_000)]
    {
        let error = coracle_dockerfile::internals::plan((large.clone() + &rest).as_bytes()).expect_err("too large");
        assert!(error.to_string().contains(" bytes"), "{error}");
    }
    let doubled = |times| format!("{{{{$a := \"x\"}}}}{}", "{{$a = print $a $a}}".repeat(times));
    let loops = format!("{}{}", "{{range split $a \"\"}}".repeat(6), "{{end}}".repeat(6));
    for source in [doubled(60), doubled(17) + "{{join (split $a \"\") $a}}", doubled(8) + &loops] {
        let error = coracle_format::Template::parse(&source)
            .expect("valid")
            .render(&Default::default())
            .expect_err("too large");
        assert!(error.to_string().contains("too much"), "{error}");
    }
}
