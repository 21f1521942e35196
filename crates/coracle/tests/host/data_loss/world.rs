//! The machine, and the model: each marked file has one holder, and may go only with it.

use anyhow::{Result, ensure};
use coracle_testkit::{Machine, Process, busybox_files, coracle_binary, try_wait_for, write_layout};

use super::commands::WAIT_MAX;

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

/// How the first attempt of a command ends.
#[derive(Clone, Copy)]
pub enum Attempt {
    Whole,
    Killed,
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
    /// Whether it runs the binary `new`, and can roll that back.
    pub is_upgraded: bool,
    /// Whether it has the kubeconfig's current context since its start.
    pub is_current: bool,
    pub containers: Vec<usize>,
    /// Each has one pod and one PVC.
    pub namespaces: Vec<usize>,
    /// Namespaces, with a backup file that holds them.
    pub saved: Vec<(usize, String)>,
    /// Whether it has the workloads of [`super::writer`], and their second node.
    pub has_writer: bool,
    /// Whether it has the workloads of [`super::releases`], and their disk.
    pub has_releases: bool,
    pub marks: Vec<Mark>,
}

impl Cluster {
    /// Returns whether `volume prune` has something to remove.
    pub fn has_unused_anonymous_volume(&self) -> bool {
        self.marks
            .iter()
            .any(|mark| matches!(mark.holder, Holder::AnonymousVolume(id) if !self.containers.contains(&id)))
    }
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
        let coracle = coracle_binary();
        machine.sh(&format!("strip {coracle} -o old; cp old new; echo >>new"))?;
        machine.sh(&format!("cc {} -DREAL='\"{coracle}\"' -o broken", crate::site::BROKEN_SOURCE))?;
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

    /// Returns the items in a random order.
    pub fn shuffled<T>(&mut self, items: impl IntoIterator<Item = T>) -> Vec<T> {
        let mut shuffled = Vec::new();
        for item in items {
            shuffled.insert(self.random(shuffled.len() + 1), item);
        }
        shuffled
    }

    pub fn next_id(&mut self) -> usize {
        self.last_id += 1;
        self.last_id
    }

    /// Runs a script, in which `$C` is the binary, `$D` selects the cluster, and `$K` is its kubectl.
    pub fn sh(&self, index: usize, script: &str) -> Result<String> {
        let coracle = coracle_binary();
        self.machine.sh(&format!(
            "C={coracle} D=--data-dir=data-{index} K='kubectl --kubeconfig data-{index}/admin.kubeconfig'\n{script}"
        ))
    }

    /// Half of the time, runs a command and kills it early.
    pub fn maybe_interrupt(&mut self, index: usize, command: &str) -> Result<()> {
        if self.random(2) == 0 { Ok(()) } else { self.interrupt_early(index, command) }
    }

    /// Runs a command, and kills it at a random time up to `millis_max`, which is less than a second.
    pub fn interrupt(&mut self, index: usize, command: &str, millis_max: usize) -> Result<()> {
        let millis = 1 + self.random(millis_max);
        self.sh(index, &format!("timeout --foreground -s KILL 0.{millis:03} {command} >killed.log 2>&1 || true"))?;
        self.check()
    }

    /// Runs a command that removes what `goes` selects, and returns those marks. A killed attempt is repeated, and may leave files.
    pub fn destroy(
        &mut self,
        index: usize,
        command: &str,
        attempt: Attempt,
        goes: impl Fn(Holder) -> bool,
    ) -> Result<Vec<Mark>> {
        let released = self.release(index, goes);
        match attempt {
            Attempt::Whole => {
                self.sh(index, command)?;
                self.check_gone(&released)?;
            }
            Attempt::Killed => {
                self.interrupt_early(index, command)?;

                // It may find nothing left to remove.
                if let Err(error) = self.sh(index, command) {
                    println!("after a killed attempt: {error:#}");
                }
            }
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

    /// Fails unless each workload that was not deleted runs, or starts again by itself.
    pub fn check_workloads(&self) -> Result<()> {
        for (index, cluster) in self.clusters.iter().enumerate() {
            for id in &cluster.namespaces {
                try_wait_for("the pod's process", WAIT_MAX, || self.machine.sh(&format!("pgrep -f '[r]ows-{id};'")))?;
            }
            if cluster.has_writer {
                super::writer::check(self, index)?;
            }
            if cluster.has_releases {
                super::releases::check(self, index)?;
            }
        }
        Ok(())
    }

    /// Fails if the file of one of `marks` exists.
    pub fn check_gone(&self, marks: &[Mark]) -> Result<()> {
        let tests = Vec::from_iter(marks.iter().map(|mark| format!("test ! -e {0} || echo {0}", mark.path)));
        let left = self.machine.sh(&tests.join("\n"))?;
        ensure!(left.is_empty(), "not removed:\n{left}");
        Ok(())
    }

    /// This also finds a file of Coracle that the layout of data directories lacks.
    pub fn check_only_the_users_files_are_left(&self) -> Result<()> {
        let found = self.machine.sh("find data-0 data-1 ! -type d ! -name '*ownership.json*'")?;
        let left: Vec<_> = found.lines().filter(|path| self.marks().all(|mark| mark.path != *path)).collect();
        ensure!(left.is_empty(), "a reset has left: {left:#?}");
        self.check()
    }

    fn interrupt_early(&mut self, index: usize, command: &str) -> Result<()> {
        let millis_max = self.pick(&[30, 300]);
        self.interrupt(index, command, millis_max)
    }

    fn marks(&self) -> impl Iterator<Item = &Mark> {
        self.clusters.iter().flat_map(|cluster| &cluster.marks)
    }
}
