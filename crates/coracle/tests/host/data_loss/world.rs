//! The machine, and the model: each marked file has one holder, and may go only with it.

use anyhow::{Result, ensure};
use coracle_testkit::{Machine, Process, busybox_files, write_layout};

pub const CORACLE: &str = env!("CARGO_BIN_EXE_coracle");

/// What a marked file lives in. Numbers are of [`World::next_id`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holder {
    /// No command may remove or change it.
    User,
    Claim(usize),
    EmptyDir(usize),
    WritableLayer(usize),
    AnonymousVolume(usize),
    NamedVolume(usize),
}

#[derive(Debug)]
pub struct Mark {
    pub holder: Holder,
    pub path: String,
    checksum: String,
}

/// What the model knows of the data directory `data-INDEX`.
#[derive(Default)]
pub struct Cluster {
    pub process: Option<Process>,
    pub has_image: bool,
    /// A move needs another node, which is too costly to add again and again.
    pub has_moved: bool,
    /// Whether it has the kubeconfig's current context since its start.
    pub is_current: bool,
    pub containers: Vec<usize>,
    /// Each has one pod and one PVC.
    pub namespaces: Vec<usize>,
    /// Namespaces, with a backup file that holds them.
    pub saved: Vec<(usize, String)>,
    pub marks: Vec<Mark>,
}

pub struct World {
    pub clusters: [Cluster; 2],
    pub machine: Machine,
    random: u64,
    last_id: usize,
}

impl World {
    /// Both data directories exist before their clusters, and one has disks for its volumes.
    pub fn new(machine: Machine, seed: u64) -> Result<Self> {
        write_layout(&machine.dir().join("layout"), "busybox:1", &busybox_files()?)?;
        machine.sh("mkdir -p home data-0 data-1/volumes; mount -t tmpfs disk data-1/volumes")?;
        machine.sh("mkdir -p data-1/engine/volumes; mount -t tmpfs disk data-1/engine/volumes")?;

        // An upgrade replaces the binary of its cluster.
        machine.sh(&format!("strip {CORACLE} -o old; cp old new; echo >>new"))?;
        machine.sh(&format!("cc {} -DREAL='\"{CORACLE}\"' -o broken", crate::site::BROKEN_SOURCE))?;
        machine.sh("for dir in bin-0 bin-1; do mkdir $dir; ln old $dir/coracle; done")?;

        let mut world = Self { clusters: Default::default(), machine, random: seed, last_id: 0 };
        for index in 0..2 {
            for dir in ["backups", "etcd/data", "volumes/pvc-00000000-0000-0000-0000-000000000000_other_cluster"] {
                world.write_users_file(index, &format!("data-{index}/{dir}"))?;
            }
        }
        Ok(world)
    }

    /// Returns a number below `end`. Source: Knuth's linear congruential generator of MMIX.
    pub fn random(&mut self, end: usize) -> usize {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.random >> 40).expect("24 bits") % end
    }

    pub fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.random(items.len())].clone()
    }

    pub fn next_id(&mut self) -> usize {
        self.last_id += 1;
        self.last_id
    }

    /// Runs a script, in which `$C` is the binary, `$D` selects the cluster, and `$K` is its kubectl.
    pub fn sh(&self, index: usize, script: &str) -> Result<String> {
        self.machine.sh(&format!(
            "C={CORACLE} D=--data-dir=data-{index} K='kubectl --kubeconfig data-{index}/admin.kubeconfig'\n{script}"
        ))
    }

    /// Half of the time, runs a command and kills it early. Returns whether it did, since the command may have finished.
    pub fn maybe_interrupt(&mut self, index: usize, command: &str) -> Result<bool> {
        if self.random(2) == 0 {
            return Ok(false);
        }
        let millis_max = self.pick(&[30, 300]);
        self.interrupt(index, command, millis_max).map(|()| true)
    }

    /// Runs a command, and kills it at a random time up to `millis_max`, which is less than a second.
    pub fn interrupt(&mut self, index: usize, command: &str, millis_max: usize) -> Result<()> {
        let millis = 1 + self.random(millis_max);
        self.sh(index, &format!("timeout --foreground -s KILL 0.{millis:03} {command} >killed.log 2>&1 || true"))?;
        self.check()
    }

    /// Runs a command that may remove what `goes` selects, perhaps after an attempt that is killed. Returns those marks.
    pub fn destroy(&mut self, index: usize, command: &str, goes: impl Fn(Holder) -> bool) -> Result<Vec<Mark>> {
        let released = self.release(index, goes);
        let may_be_done = self.maybe_interrupt(index, command)?;
        match self.sh(index, command) {
            Err(error) if may_be_done => println!("after a killed attempt: {error:#}"),
            result => drop(result?),
        }
        Ok(released)
    }

    /// Allows the loss of the marks that `goes` selects, and returns them.
    pub fn release(&mut self, index: usize, goes: impl Fn(Holder) -> bool) -> Vec<Mark> {
        self.clusters[index].marks.extract_if(.., |mark| mark.holder != Holder::User && goes(mark.holder)).collect()
    }

    /// Marks the one file that a shell pattern matches.
    pub fn mark(&mut self, index: usize, holder: Holder, pattern: &str) -> Result<()> {
        let checksum = self.machine.sh(&format!("cksum {pattern}"))?.trim().to_owned();
        ensure!(checksum.lines().count() == 1, "{pattern} matches:\n{checksum}");
        let path = checksum.rsplit(' ').next().unwrap_or_default().to_owned();
        self.clusters[index].marks.push(Mark { holder, path, checksum });
        Ok(())
    }

    pub fn write_users_file(&mut self, index: usize, dir: &str) -> Result<()> {
        let path = format!("{dir}/mine-{}", self.next_id());
        self.machine.sh(&format!("mkdir -p {dir}; echo {path} >{path}"))?;
        self.mark(index, Holder::User, &path)
    }

    /// Fails if a marked file is missing or changed.
    pub fn check(&self) -> Result<()> {
        let paths: Vec<_> = self.marks().map(|mark| mark.path.as_str()).collect();
        let found = self.machine.sh(&format!("cksum {} || true", paths.join(" ")))?;
        let lost: Vec<_> = self.marks().filter(|mark| !found.lines().any(|line| line == mark.checksum)).collect();
        ensure!(lost.is_empty(), "lost or changed: {lost:#?}");
        Ok(())
    }

    /// This also finds a file of Coracle that the layout of data directories lacks.
    pub fn check_only_the_users_files_are_left(&self) -> Result<()> {
        let found = self.machine.sh("find data-0 data-1 ! -type d ! -name '*ownership.json*'")?;
        let left: Vec<_> = found.lines().filter(|path| self.marks().all(|mark| mark.path != *path)).collect();
        ensure!(left.is_empty(), "a reset has left: {left:#?}");
        self.check()
    }

    fn marks(&self) -> impl Iterator<Item = &Mark> {
        self.clusters.iter().flat_map(|cluster| &cluster.marks)
    }
}
