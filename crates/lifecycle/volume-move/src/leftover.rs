//! The outdated copy that a move leaves on a node until the control plane has removed it.

use std::time::Instant;

use anyhow::Result;

use crate::plan::{Place, Record};
use crate::request::POLL_INTERVAL;
use crate::volume::Volume;

/// Names the outdated copy of a volume whose move has ended, if there is one.
pub(crate) fn describe(volume: &Volume) -> Option<String> {
    let Record { spare, message, .. } = volume.active_record().filter(|record| record.is_done)?;
    let Place { node, dir } = spare.as_ref()?;
    let reason = if message.is_empty() { String::new() } else { format!(" ({message})") };
    Some(format!("node {node} still has the outdated copy {dir} of PVC {}{reason}", volume.local.claim))
}

/// Waits until `deadline` for the removal of a volume's outdated copy. Returns a warning unless the copy is known to be gone.
///
/// The outcome of the move does not depend on the removal, so an error of `read` is a warning too.
pub(crate) fn wait(
    known: &Volume,
    deadline: Instant,
    mut read: impl FnMut() -> Result<Option<Volume>>,
) -> Option<String> {
    loop {
        let volume = match read() {
            Ok(volume) => volume?,
            Err(error) => {
                let claim = &known.local.claim;
                return Some(format!(
                    "cannot tell whether a node still has an outdated copy of PVC {claim}: {error:#}"
                ));
            }
        };

        let is_removing = volume.active_record().is_some_and(|record| record.is_done && record.message.is_empty());
        if !is_removing || Instant::now() >= deadline {
            return describe(&volume).map(|copy| format!("{copy}: the control plane keeps trying to remove it"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use anyhow::anyhow;
    use coracle_backup::LocalVolume;
    use coracle_json::Value;

    use super::*;

    /// Returns a volume that has moved to node b, and whose original is still on node a.
    fn moved() -> Volume {
        let local = LocalVolume {
            name: "pv".into(),
            node: "b".into(),
            dir: "pv_2".into(),
            claim: "shop/db".into(),
            capacity: 0,
        };
        let spare = Some(Place { node: "a".into(), dir: "pv_1".into() });
        let record = Record { is_done: true, spare, ..Record::new("b", Vec::new()) };
        Volume { object: Value::Null, local, record: Some(record), clone_for: None }
    }

    /// Waits with these results of reads, and checks that all of them are used.
    fn wait_with(time_max: Duration, reads: Vec<Result<Option<Volume>>>) -> Option<String> {
        let mut reads = reads.into_iter();
        let warning = wait(&moved(), Instant::now() + time_max, || reads.next().unwrap());
        assert_eq!(reads.len(), 0);
        warning
    }

    #[test]
    fn a_removed_copy_gives_no_warning() {
        let reads = vec![Ok(Some(moved())), Ok(Some(Volume { record: None, ..moved() }))];
        assert_eq!(wait_with(Duration::from_secs(3600), reads), None);
    }

    #[test]
    fn a_copy_that_outlasts_the_deadline_is_named() {
        assert_eq!(
            wait_with(Duration::ZERO, vec![Ok(Some(moved()))]).unwrap(),
            "node a still has the outdated copy pv_1 of PVC shop/db: the control plane keeps trying to remove it"
        );
    }

    #[test]
    fn a_failed_read_does_not_count_as_a_removal() {
        let reads = vec![Ok(Some(moved())), Err(anyhow!("connection refused"))];
        assert_eq!(
            wait_with(Duration::from_secs(3600), reads).unwrap(),
            "cannot tell whether a node still has an outdated copy of PVC shop/db: connection refused"
        );
    }
}
