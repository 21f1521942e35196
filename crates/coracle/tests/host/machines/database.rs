//! PostgreSQL on a PVC, and the rows that it has acknowledged.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use coracle_testkit::{busybox_files, try_wait_for, write_layout};

use super::machine::{Machine, TIMEOUT};

const IMAGE: &str = "database:1";
const MANIFEST: &str = include_str!("database.yaml");

/// Writes the database's image as an OCI layout. SELinux would let no pod use the programs through a `hostPath`.
pub fn write_image(dir: &Path) -> Result<PathBuf> {
    let tools = crate::backup::tools()?;
    let list = Command::new("bash").args(["-c", include_str!("database_files.sh")]).current_dir(&tools).output()?;
    ensure!(list.status.success(), "list PostgreSQL's files: {}", String::from_utf8_lossy(&list.stderr));

    // PostgreSQL looks for its files where it was installed.
    let options = String::from_utf8(Command::new(tools.join("bin/pg_config")).arg("--configure").output()?.stdout)?;
    let prefix = options.split('\'').find_map(|option| option.strip_prefix("--prefix=/")).context("no prefix")?;

    let mut image = busybox_files()?;
    image.env = vec![format!("PATH=/bin:/{prefix}/bin")];
    for path in String::from_utf8(list.stdout)?.lines() {
        let contents = std::fs::read(tools.join(path)).with_context(|| format!("read {path}"))?;
        let target = path.strip_prefix('/').map_or_else(|| format!("{prefix}/{path}"), str::to_owned);
        image.files.push((target, contents, 0o755));
    }
    let (_, users, _) = image.files.iter_mut().find(|(path, ..)| path == "etc/passwd").context("no users")?;
    users.extend(b"postgres:x:70:70::/data:/bin/sh\n");
    write_layout(dir, IMAGE, &image)
}

#[derive(Default)]
pub struct Database {
    acknowledged: u32,
}

impl Database {
    pub fn deploy(machine: &Machine) -> Result<()> {
        machine
            .admin(&format!("sudo coracle load -i /srv/database; coracle kubectl apply -f - <<'END'\n{MANIFEST}END"))?;
        Self::wait(machine)?;
        query(machine, "create table rows (id integer primary key)").map(drop)
    }

    /// Checks that the table has all rows that were acknowledged, and commits another hundred.
    pub fn check_and_write(&mut self, machine: &Machine) -> Result<()> {
        let count = self.acknowledged;
        let found = try_wait_for("the database", TIMEOUT, || {
            query(machine, "select count(*), coalesce(max(id), 0) from rows")
        })?;
        ensure!(
            found == format!("{count}|{count}"),
            "{count} rows were acknowledged, but count and maximum are {found}"
        );

        let inserted = query(machine, &format!("insert into rows select generate_series({count} + 1, {count} + 100)"))?;
        ensure!(inserted == "INSERT 0 100", "{inserted}");
        self.acknowledged += 100;
        Ok(())
    }

    fn wait(machine: &Machine) -> Result<()> {
        try_wait_for("the database", TIMEOUT, || query(machine, "select 1")).map(drop)
    }
}

/// Connects through the cluster's DNS and the Service.
fn query(machine: &Machine, sql: &str) -> Result<String> {
    machine.admin(&format!("coracle kubectl exec db-0 -- psql -h db -At -c '{sql}'"))
}
