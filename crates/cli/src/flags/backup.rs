//! The flags of automatic backups and `--from`, and those with which every command reaches and decrypts a backup.

mod kept;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser as _};
use coracle_backup::{Backup, Destination, Key, Location, S3Options, Schedule};

use crate::flags::values::absolute;
use crate::settings::{Change, Declare as _, Lifetime, Value};

const HEADING: &str = "Backups";
const INTERVAL_MIN: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Args)]
pub struct AccessFlags {
    /// File with the passphrase with which backups are encrypted and decrypted.
    #[arg(long, value_name = "FILE", value_parser = OsStringValueParser::new().map(PathBuf::from), help_heading = HEADING)]
    #[arg(lifetime = kept::KEY)]
    #[arg(weakened_by(Change::Removed, "automatic backups are not encrypted"))]
    backup_key_file: Option<PathBuf>,
    /// URL of the S3-compatible store, for a location such as s3://BUCKET/NAME [default: $AWS_ENDPOINT_URL].
    #[arg(long, value_name = "URL", help_heading = HEADING, lifetime = kept::S3)]
    s3_endpoint: Option<String>,
    /// Region of the bucket [default: $AWS_REGION, or us-east-1].
    #[arg(long, value_name = "NAME", help_heading = HEADING, lifetime = kept::S3)]
    s3_region: Option<String>,
    /// File in the format of ~/.aws/credentials [default: $AWS_ACCESS_KEY_ID and $AWS_SECRET_ACCESS_KEY].
    #[arg(long, value_name = "FILE", help_heading = HEADING, lifetime = kept::S3)]
    s3_credentials_file: Option<PathBuf>,
    /// CA bundle that verifies the store's certificate [default: $AWS_CA_BUNDLE, or the system's].
    #[arg(long, value_name = "FILE", help_heading = HEADING, lifetime = kept::S3)]
    s3_ca_file: Option<PathBuf>,
}

impl AccessFlags {
    pub fn key(&self) -> Result<Option<Key>> {
        self.backup_key_file.as_deref().map(Key::read).transpose()
    }

    pub fn key_file(&self) -> Option<&Path> {
        self.backup_key_file.as_deref()
    }

    pub fn location(&self, text: &Path) -> Result<Location> {
        self.check_used([text])?;
        Location::parse(text, &self.s3()?)
    }

    /// Reads a backup to its end.
    pub fn open(&self, text: &Path) -> Result<Backup> {
        Backup::open(&self.location(text)?, self.key()?.as_ref())
    }

    /// Like [`Self::open`], if no volumes or images are to be restored.
    pub fn open_once(&self, text: &Path) -> Result<Backup> {
        Backup::open_once(&self.location(text)?, self.key()?.as_ref())
    }

    fn check_used<'a>(&self, locations: impl IntoIterator<Item = &'a Path>) -> Result<()> {
        let is_used = locations.into_iter().any(Location::is_s3) || self.s3()? == S3Options::default();
        ensure!(is_used, "the --s3-* flags are for a location such as s3://BUCKET/NAME");
        Ok(())
    }

    fn s3(&self) -> Result<S3Options> {
        let file = |path: &Option<PathBuf>| path.as_deref().map(absolute).transpose();
        Ok(S3Options {
            endpoint: self.s3_endpoint.clone(),
            region: self.s3_region.clone(),
            credentials_file: file(&self.s3_credentials_file)?,
            ca_file: file(&self.s3_ca_file)?,
        })
    }
}

/// The value of `--other-nodes`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum OtherNodes {
    Keep,
    Drop,
}

#[derive(Debug, Args)]
pub struct BackupFlags {
    /// Creates the cluster from a backup, with this machine as its control plane: a file, s3://BUCKET/NAME, - for
    /// standard input, or a directory of automatic backups, of which the newest is taken. Later starts omit the flag.
    #[arg(long, value_name = "BACKUP", help_heading = HEADING, lifetime = Lifetime::Run)]
    pub from: Option<PathBuf>,
    /// With --from, leaves out the data of these PersistentVolumes, such as one that does not fit this disk.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', requires = "from", help_heading = HEADING)]
    #[arg(lifetime = Lifetime::Run)]
    pub exclude_volumes: Vec<String>,
    /// With --from, leaves out the images. `coracle restore --images` loads them later.
    #[arg(long, requires = "from", help_heading = HEADING, lifetime = Lifetime::Run)]
    pub exclude_images: bool,
    /// With --from, restores volumes without the extended attributes, such as ACLs, that their file system refuses.
    #[arg(long, requires = "from", help_heading = HEADING, lifetime = Lifetime::Run)]
    pub skip_refused_xattrs: bool,
    /// With --from, whether the other nodes keep their pods and data, or are dropped, so that this machine gets their
    /// volumes from the backup [default: keep if they have survived].
    #[arg(long, value_name = "CHOICE", requires = "from", help_heading = HEADING, lifetime = Lifetime::Run)]
    pub other_nodes: Option<OtherNodes>,
    /// How often the objects are backed up, if they have changed; 0s for never [default: 1h].
    #[arg(long, value_name = "DURATION", value_parser = crate::flags::api::duration, help_heading = HEADING)]
    #[arg(lifetime = kept::INTERVAL)]
    #[arg(weakened_by(Change::Becomes(Value::Duration(Duration::ZERO)), "there are no automatic backups"))]
    backup_interval: Option<Duration>,
    /// Absolute path of a directory, or s3://BUCKET/PREFIX, for the automatic backups [default: backups in --data-dir].
    #[arg(long, value_name = "LOCATION", help_heading = HEADING, lifetime = kept::STORAGE)]
    #[arg(weakened_by(Change::Removed, "no automatic backup leaves the data directory"))]
    backup_to: Option<String>,
    /// How many automatic backups are kept [default: 24].
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..), help_heading = HEADING)]
    #[arg(lifetime = kept::STORAGE)]
    backup_keep: Option<u16>,
    /// Space for all automatic backups, in MiB. Without it, they get 1024 MiB, or what the three newest need.
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..), help_heading = HEADING)]
    #[arg(lifetime = kept::STORAGE)]
    backup_max_size: Option<u32>,
    #[command(flatten)]
    access: AccessFlags,
}

impl BackupFlags {
    /// Returns whether the automatic backups go to S3.
    pub fn uses_s3(&self) -> bool {
        self.backup_to.as_deref().is_some_and(|to| Location::is_s3(Path::new(to)))
    }

    pub fn schedule(&self) -> Result<Schedule> {
        let default = Schedule::default();
        let to = self.backup_to.as_deref().filter(|to| !to.is_empty()).map(Path::new);
        let key_file = self.access.backup_key_file.as_deref().filter(|file| !file.as_os_str().is_empty());
        // A named cluster repeats the flags with which `--from` has reached its backup.
        let is_new_target = !kept::TARGET_KEYS.into_iter().all(crate::config::is_unchanged);
        if is_new_target {
            self.access.check_used(to.into_iter().chain(self.from.as_deref()))?;
        }

        let interval = self.backup_interval.unwrap_or(default.interval);
        ensure!(interval.is_zero() || interval >= INTERVAL_MIN, "--backup-interval must be 0s or at least 1s");
        ensure!(
            !interval.is_zero() || (to.is_none() && self.backup_keep.is_none() && self.backup_max_size.is_none()),
            "--backup-interval 0s turns automatic backups off: omit their other flags"
        );
        if let Some(to) = to.filter(|to| is_new_target && !Location::is_s3(to)) {
            let is_dir = to.ancestors().find(|path| path.exists()).is_some_and(Path::is_dir);
            ensure!(to.is_absolute() && is_dir, "--backup-to {} is not the absolute path of a directory", to.display());
        }

        // A mistake in a new value stops the start. A file that has gone since the last start fails only the backups.
        let destination =
            Destination::new(to.map(Path::to_owned), self.access.s3()?, key_file.map(absolute).transpose()?);
        let is_new_key = !crate::config::is_unchanged("backup-key-file");
        for (is_new, error) in [(is_new_target, destination.location().err()), (is_new_key, destination.key().err())] {
            match error {
                Some(error) if is_new => return Err(error),
                Some(error) if !interval.is_zero() => tracing::warn!("automatic backups will fail: {error:#}"),
                _ => {}
            }
        }

        Ok(Schedule {
            interval,
            destination,
            count_max: self.backup_keep.map_or(default.count_max, usize::from),
            bytes_max: self.backup_max_size.map(|size| u64::from(size) << 20),
            is_destination_confirmed: crate::config::is_on_command_line("backup-to"),
        })
    }

    /// Reads the backup of `--from` to its end.
    pub fn open(&self, from: &Path) -> Result<Backup> {
        Backup::open(&Location::parse(from, &self.access.s3()?)?, self.access.key()?.as_ref())
    }
}
