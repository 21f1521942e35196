//! Cuts a guest's power under API writes, pulls and builds, and checks after each boot that nothing acknowledged is
//! missing or corrupt. `scripts/test-power-cuts` runs it.
//!
//! The guest reports on its serial port, which reaches the host at once, what Coracle has acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::io::Read as _;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use coracle_api_meta::Gvr;
use coracle_client::{Client, ClientConfig, DynamicApi, Kubeconfig, ListParams, WriteParams};
use coracle_guest::{File, Guest, HOST_ADDRESS, Options};
use coracle_json::{Value, json};
use coracle_testkit::{ImageSpec, Registry, busybox_files, try_wait_for, write_layout};
use sha2::{Digest as _, Sha256};
use tokio::runtime::Runtime;

use super::{IMAGE, PORT, TIMEOUT, stripped_binary};

const CUTS_DEFAULT: u32 = 2;
const PAYLOAD_BYTES: u64 = 200_000;
/// The writer rests this many times as long as a write took, so that it leaves a slow guest time for the other work.
const WRITE_PAUSE_FACTOR: u32 = 4;
const WRITE_PAUSE_MIN: Duration = Duration::from_millis(200);
/// After this many cuts all images are also exported, and then removed. Each command costs the emulator seconds.
const CUTS_PER_SWEEP: u32 = 5;
const IMAGES: &str = "/var/lib/coracle/node/images";

struct Site {
    guest: Guest,
    registry: Registry,
    runtime: Runtime,
    dir: tempfile::TempDir,
    /// The ConfigMaps whose creation was acknowledged.
    written: BTreeSet<String>,
    /// The same for image names, since the last boot.
    images: BTreeSet<String>,
    /// How long the last pull or build took, if one has ended yet.
    image_time: Option<Duration>,
}

#[test]
#[ignore = "emulates a machine for minutes"]
fn nothing_acknowledged_is_lost_in_a_power_cut() -> Result<()> {
    let cuts = std::env::var("CORACLE_POWER_CUTS").map_or(Ok(CUTS_DEFAULT), |count| count.parse())?;
    let mut site = Site::new()?;
    let mut canaries_lost = 0;
    let mut client = site.start(0)?;
    for cut in 1..=cuts {
        let began = Instant::now();
        let cycle = site.work_and_cut(cut, &client).and_then(|()| site.start(cut)).and_then(|client| {
            canaries_lost += u32::from(site.check(cut, &client, cut % CUTS_PER_SWEEP == 0 || cut == cuts)?);
            Ok(client)
        });
        client = cycle.with_context(|| format!("cut {cut}; the log:\n{}", site.log()))?;
        let writes = site.written.len();
        let images = site.images.len();
        let seconds = began.elapsed().as_secs();
        println!(
            "cut {cut}: {writes} writes in all, {images} new images, {canaries_lost} unsynced files lost, {seconds} s"
        );
    }
    ensure!(!site.written.is_empty(), "no write was acknowledged, so nothing was shown");
    ensure!(canaries_lost > 0, "no cut has lost unsynced data, so nothing was shown");
    Ok(())
}

impl Site {
    fn new() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let registry = Registry::start()?;
        let layout = write_layout(&dir.path().join("busybox"), IMAGE, &busybox_files()?)?;
        // Emulation makes an unoptimized binary slow.
        let binary = stripped_binary(dir.path());
        let file = |source, target: &str| File { source, target: target.to_owned() };
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/host/guest/power_cuts.sh");
        let files = vec![file(binary, "/bin/coracle"), file(layout, "/busybox"), file(script, "/steps")];
        let options = Options {
            files,
            ports: vec![PORT],
            host_ports: vec![port_of(&registry)?],
            journal: true,
            ..Options::default()
        };
        let guest = Guest::start(&options)?;
        let runtime = Runtime::new()?;
        Ok(Self { guest, registry, runtime, dir, written: BTreeSet::new(), images: BTreeSet::new(), image_time: None })
    }

    fn step(&self, step: &str) -> Result<String> {
        let registry = format!("{HOST_ADDRESS}:{}", port_of(&self.registry)?);
        self.guest.ok(&format!("registry={registry} base={IMAGE} images={IMAGES}; . /steps; {step}"), TIMEOUT)
    }

    fn log(&self) -> String {
        self.step("tail -n 20 /run/*.log").unwrap_or_default()
    }

    /// Starts Coracle with nothing but its usual flags, and waits until the pod has run in this boot.
    fn start(&self, cut: u32) -> Result<Client> {
        let kubeconfig = self.dir.path().join("kubeconfig");
        std::fs::write(
            &kubeconfig,
            self.step(if cut == 0 { "start; deploy >/dev/null; running" } else { "start; running" })?,
        )?;
        let config = Kubeconfig::load(&kubeconfig)?.client_config(None, self.dir.path())?;
        let server = format!("https://127.0.0.1:{}", self.guest.port(PORT).context("forwarded")?);
        let _context = self.runtime.enter();
        Ok(Client::connect(ClientConfig { server, ..config }, "test")?)
    }

    fn work_and_cut(&mut self, cut: u32, client: &Client) -> Result<()> {
        self.push_image(cut)?;
        self.step(&format!("work {cut}"))?;
        let stop = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
        let api = config_maps(client);
        let stopped = stop.clone();
        let writer = self.runtime.spawn(async move {
            let mut written = Vec::new();
            for name in (0..).map(|count| format!("cut-{cut}-{count}")).take_while(|_| !stopped.load(SeqCst)) {
                let object = json!({"metadata": {"name": name}, "data": {"name": name}}).to_string().into_bytes();
                let began = Instant::now();
                written.extend(api.create(object, &WriteParams::default()).await.is_ok().then_some(name));
                tokio::time::sleep((began.elapsed() * WRITE_PAUSE_FACTOR).clamp(WRITE_PAUSE_MIN, 10 * WRITE_PAUSE_MIN))
                    .await;
            }
            written
        });
        self.wait_for_moment(RandomState::new().hash_one(cut))?;
        self.step("echo unsynced >/canary")?;
        let console = self.guest.cut_power()?;
        stop.store(true, SeqCst);
        self.written.extend(self.runtime.block_on(writer)?);
        ensure!(!console.contains("@failed"), "a pull or a build failed:\n{console}");
        self.images.clear();
        // A line that the cut tore has no final dot.
        for line in console.lines().filter_map(|line| line.trim().strip_suffix(" .")) {
            match line.split_once(' ') {
                Some(("@has", name)) => _ = self.images.insert(name.to_owned()),
                Some(("@removing", name)) => _ = self.images.remove(name),
                _ => {}
            }
        }
        self.guest.power_on()
    }

    /// Waits for the moment of the cut. It is measured in images, so that it reaches every phase on a machine of any speed:
    /// anywhere within the first pull and build, just after one of them, or within the next.
    fn wait_for_moment(&mut self, random: u64) -> Result<()> {
        let began = Instant::now();
        let share = (random >> 8) as u8;
        let (marker, delay_max) = match (random % 4, self.image_time) {
            (0, Some(time)) => (None, time),
            (1, Some(time)) => (Some("@has ".to_owned()), time / 2),
            (2, Some(_)) => (Some("@has localhost/built".to_owned()), Duration::ZERO),
            _ => (Some(format!("@has {HOST_ADDRESS}")), Duration::ZERO),
        };
        if let Some(marker) = marker {
            let has_ended = || [marker.as_str(), "@failed"].iter().any(|text| self.guest.console().contains(text));
            try_wait_for("pulls and builds", TIMEOUT, has_ended)?;
            self.image_time = Some(began.elapsed());
        }
        std::thread::sleep(delay_max * u32::from(share) / u32::from(u8::MAX));
        Ok(())
    }

    /// Each image's top layer has a payload and its checksum.
    fn push_image(&self, cut: u32) -> Result<()> {
        let mut payload = Vec::new();
        std::fs::File::open("/dev/urandom")?.take(PAYLOAD_BYTES).read_to_end(&mut payload)?;
        let sum: String = Sha256::digest(&payload).iter().map(|byte| format!("{byte:02x}")).collect();
        let files =
            vec![("sum".to_owned(), format!("{sum}  payload\n").into(), 0o644), ("payload".to_owned(), payload, 0o644)];
        let layout =
            write_layout(&self.dir.path().join(cut.to_string()), "1", &ImageSpec { files, ..ImageSpec::default() })?;
        self.registry.push(&layout, "1", &format!("pulled:{cut}"))
    }

    /// Returns whether the cut has lost a file that was not synced.
    fn check(&self, cut: u32, client: &Client, sweeps: bool) -> Result<bool> {
        let stored = self.runtime.block_on(config_maps(client).list(&ListParams::default()))?;
        let is_whole = |object: &&Value| object["data"]["name"] == object["metadata"]["name"];
        let names: BTreeSet<&str> =
            stored.iter().filter(is_whole).filter_map(|it| it["data"]["name"].as_str()).collect();
        let lost: Vec<_> = self.written.iter().filter(|name| !names.contains(name.as_str())).collect();
        ensure!(lost.is_empty(), "acknowledged writes are missing: {lost:?}");

        let index: Value = coracle_json::from_str(&self.step("cat $images/index.json")?)?;
        let mut top_layers = BTreeMap::new();
        for image in index["images"].as_object().context("an index")?.values() {
            let top = image["layers"].as_array().and_then(|layers| layers.last()?.as_str()).context("a layer")?;
            let tags = image["tags"].as_array().into_iter().flatten().filter_map(Value::as_str);
            top_layers.extend(tags.filter(|tag| *tag != IMAGE).map(|tag| (tag, top.trim_start_matches("sha256:"))));
        }
        let lost: Vec<_> = self.images.iter().filter(|name| !top_layers.contains_key(name.as_str())).collect();
        ensure!(lost.is_empty(), "acknowledged images are missing: {lost:?}");
        let (tags, layers): (Vec<&str>, Vec<&str>) = top_layers.into_iter().unzip();
        let sweep = if sweeps { format!("sweep '{}'", tags.join(" ")) } else { String::new() };
        self.step(&format!("check_images '{}'; {sweep}", layers.join(" ")))
            .with_context(|| format!("an image is corrupt after cut {cut}"))?;
        Ok(self.step("cat /canary 2>/dev/null || true; rm -f /canary")?.is_empty())
    }
}

fn config_maps(client: &Client) -> DynamicApi {
    DynamicApi::namespaced(client, &Gvr::new("", "v1", "configmaps"), "default")
}

fn port_of(registry: &Registry) -> Result<u16> {
    Ok(registry.image("").trim_end_matches('/').rsplit(':').next().unwrap_or_default().parse()?)
}
