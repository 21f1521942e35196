//! Reads configuration files and watches them for changes.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use coracle_files::{WatchFlags, Watcher};
use coracle_instance::Scope;
use coracle_problems::{Code, Source};
use coracle_tasks::blocking;

const FILE_BYTES_MAX: u64 = 4 << 20;

/// Reads the file given with `flag`, without its byte order mark.
pub(crate) fn read(flag: &str, path: &Path) -> Result<String> {
    let context = || format!("{flag} {}", path.display());
    let size = std::fs::metadata(path).with_context(context)?.len();
    ensure!(size <= FILE_BYTES_MAX, "{flag} {}: larger than {FILE_BYTES_MAX} bytes", path.display());
    coracle_api_meta::text::decode(std::fs::read(path).with_context(context)?).with_context(context)
}

/// Calls `on_change` with the file's content whenever it differs from the last content, initially `current`, until the
/// cluster stops.
pub(crate) fn watch(
    flag: &'static str,
    path: PathBuf,
    mut current: String,
    scope: &Scope,
    mut on_change: impl FnMut(&str) -> Result<(), String> + Send + 'static,
) -> Result<()> {
    let events = watcher([&path])?;
    let watch = async move {
        let unreadable = Source::default();
        let invalid = Source::default();
        loop {
            events.changed().await;
            unreadable.clear();
            let text = match blocking(|| read(flag, &path)) {
                Ok(text) if text != current => text,
                Ok(_) => continue,
                // The file may be missing while it is being replaced.
                Err(_) if !path.exists() => continue,
                Err(error) => {
                    reject(&unreadable, &format!("{error:#}"));
                    continue;
                }
            };
            invalid.clear();
            match blocking(|| on_change(&text)) {
                Ok(()) => tracing::info!("{flag} {}: reloaded", path.display()),
                Err(error) => reject(&invalid, &format!("{flag} {}: {error}", path.display())),
            }
            current = text;
        }
    };
    scope.spawn(flag, watch);
    Ok(())
}

/// Calls `reload` whenever the content of any of the files changes. Each comes with its flag. They share one inotify
/// instance, of which a user has few.
pub(crate) fn watch_all(
    files: Vec<(&'static str, PathBuf)>,
    scope: &Scope,
    mut reload: impl FnMut() -> Result<()> + Send + 'static,
) -> Result<()> {
    let events = watcher(files.iter().map(|(_, path)| path))?;
    let contents = move || files.iter().map(|(flag, path)| read(flag, path).ok()).collect::<Vec<_>>();
    let mut current = contents();

    scope.spawn("file watcher", async move {
        let invalid = Source::default();
        loop {
            events.changed().await;
            let next = blocking(&contents);
            if next != current {
                match blocking(&mut reload) {
                    Ok(()) => invalid.clear(),
                    Err(error) => reject(&invalid, &format!("{error:#}")),
                }
            }
            current = next;
        }
    });
    Ok(())
}

fn reject(source: &Source, error: &str) {
    let cause = format!("{error}: keeping the previous configuration");
    tracing::error!("{cause}");
    source.set([Code::ConfigRejected.because(cause)]);
}

/// Watches the directories of `paths`, because files and directory symlinks are replaced by renaming.
fn watcher<'a>(paths: impl IntoIterator<Item = &'a PathBuf>) -> Result<Watcher> {
    let events = Watcher::new(&[]).context("watch files")?;
    for path in paths {
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let flags = WatchFlags::CREATE | WatchFlags::MOVED_TO | WatchFlags::CLOSE_WRITE | WatchFlags::ONLYDIR;
        events.add(dir, flags).with_context(|| format!("watch {}", dir.display()))?;
    }
    Ok(events)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skips_a_byte_order_mark() -> Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        let line = "token,jane,1\r\n";
        let marked = format!("\u{feff}{line}");
        for bytes in [marked.as_bytes().to_vec(), marked.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
            std::fs::write(&file, bytes)?;
            assert_eq!(read("--token-auth-file", file.path())?, line);
        }
        Ok(())
    }
}
