//! Whether SELinux confines containers.

use std::path::Path;

use coracle_selinux::policy::{self, Unusable};
use coracle_selinux::setting::{self, Setting};

use crate::{Check, Finding};

#[derive(Debug)]
pub(crate) struct SeLinux {
    support: Result<(), Unusable>,
    setting: coracle_selinux::Result<Setting>,
}

pub(crate) fn probe(data_dir: &Path) -> SeLinux {
    SeLinux { support: policy::load().map(drop), setting: setting::read(data_dir) }
}

/// Nothing here is an error, which would also stop the start that turns it off.
pub(crate) fn check(selinux: &SeLinux) -> Option<Finding> {
    let cannot = |reason| format!("SELinux cannot confine containers: {reason}");
    Some(match (&selinux.support, &selinux.setting) {
        (Err(Unusable::Disabled), _) => return None,
        (Err(reason @ Unusable::Rootless), _) => Check::Kernel.note(cannot(reason)),
        (_, Err(error)) => Check::Kernel.warning(format!("the SELinux setting is unknown: {error}")),
        (Ok(()), Ok(Setting::On | Setting::New)) => Check::Kernel.ok("SELinux confines containers"),
        (Ok(()), Ok(Setting::Off)) => {
            Check::Kernel.note("SELinux does not confine containers: --selinux turns that on")
        }
        (Ok(()), Ok(Setting::Existing)) => Check::Kernel.note(
            "SELinux does not confine containers, since this node has run some without it: read \
             docs/guides/selinux.md, and start once with --selinux",
        ),
        (Err(reason), Ok(Setting::On)) => {
            Check::Kernel.warning(format!("{}; the node starts only with --selinux=false", cannot(reason)))
        }
        (Err(reason), Ok(Setting::New)) => Check::Kernel.warning(cannot(reason)),
        (Err(reason), Ok(Setting::Off | Setting::Existing)) => {
            Check::Kernel.note(format!("{}; after that, start once with --selinux", cannot(reason)))
        }
    })
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::lines;

    #[test]
    fn says_whether_containers_are_confined_and_what_to_do() {
        let hosts = [
            (Err(Unusable::Disabled), Setting::On),
            (Ok(()), Setting::New),
            (Ok(()), Setting::Existing),
            (Ok(()), Setting::Off),
            (Err(Unusable::NoModule), Setting::New),
            (Err(Unusable::NoTransition("a_t".to_owned())), Setting::On),
        ];
        let findings =
            hosts.into_iter().filter_map(|(support, setting)| check(&SeLinux { support, setting: Ok(setting) }));
        expect![[r#"
            ok      kernel     SELinux confines containers
            note    kernel     SELinux does not confine containers, since this node has run some without it: read docs/guides/selinux.md, and start once with --selinux
            note    kernel     SELinux does not confine containers: --selinux turns that on
            warning kernel     SELinux cannot confine containers: the host's policy has no container module (on Fedora and RHEL, install container-selinux)
            warning kernel     SELinux cannot confine containers: the host's policy does not let a_t start containers (docs/guides/selinux.md has the rules); the node starts only with --selinux=false
        "#]]
        .assert_eq(&lines(findings));
    }
}
