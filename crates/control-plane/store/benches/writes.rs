//! Benchmarks durable writes: `writes [DIR] [CLIENTS] [WRITES]` creates keys with 512-byte values and then overwrites
//! them. Each client waits for the fsync of its previous write. Prints the write rate, the CPU time and the cost of a
//! bare one-page fsync.

#![allow(clippy::print_stdout, clippy::print_stderr)]
#![allow(clippy::disallowed_methods)]

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_store::{Content, Embedded, Key, Options, Store, Transaction, Write};

const VALUE_BYTES: usize = 512;
const SYNCS: u32 = 200;

/// Returns the user and system CPU time of this process, in seconds.
fn cpu_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").expect("proc");
    let fields: Vec<&str> = stat.rsplit_once(')').expect("name").1.split_whitespace().collect();
    fields[11..13].iter().map(|field| field.parse::<f64>().expect("number")).sum::<f64>() / 100.0
}

/// Measures the mean duration of one append and fdatasync.
fn sync_time(dir: &Path) -> Duration {
    let mut file = std::fs::File::create(dir.join("probe")).expect("file");
    let started = Instant::now();
    for _ in 0..SYNCS {
        file.write_all(&[7; 4096]).expect("written");
        file.sync_data().expect("synced");
    }
    started.elapsed() / SYNCS
}

async fn round(store: &Arc<Embedded>, clients: usize, writes: usize) {
    let tasks: Vec<_> = (0..clients)
        .map(|client| {
            let store = Arc::clone(store);
            tokio::spawn(async move {
                for index in (client..writes).step_by(clients) {
                    let key = Key::new("configmaps", format!("default/bench-{index}"));
                    let content = Content::plain(vec![b'x'; VALUE_BYTES]);
                    let write = Write::Put { key, content, ttl: None };
                    store
                        .commit(Transaction { writes: vec![write], may_block: clients == 1, ..Transaction::default() })
                        .await
                        .expect("committed");
                }
            })
        })
        .collect();
    for task in tasks {
        task.await.expect("client");
    }
}

#[tokio::main]
async fn main() {
    let mut arguments = std::env::args().skip(1).filter(|word| word != "--bench");
    let parent = arguments.next().map_or_else(std::env::temp_dir, PathBuf::from);
    let mut number = |default: usize| arguments.next().map_or(default, |text| text.parse().expect("a number"));
    let clients = number(64);
    let writes = number(50_000);
    let dir = tempfile::tempdir_in(parent).expect("directory");
    println!("append and fdatasync of 4 KiB: {:?}", sync_time(dir.path()));
    let store = Arc::new(Embedded::open(&dir.path().join("store"), Options::default()).expect("store"));
    for name in ["new keys", "the same keys again"] {
        let before = cpu_seconds();
        let started = Instant::now();
        round(&store, clients, writes).await;
        #[allow(clippy::cast_precision_loss)]
        let (seconds, count) = (started.elapsed().as_secs_f64(), writes as f64);
        println!(
            "{name}: {:.0} writes/s by {clients} clients, {:.4} ms CPU each",
            count / seconds,
            (cpu_seconds() - before) * 1e3 / count
        );
    }
    store.close().await;
}
