//! The text of the unit file and of its environment file. Source: systemd.service(5), systemd.exec(5), systemd.syntax(7).

use std::path::Path;

use anyhow::{Result, ensure};

/// Only root can read it, as proxy URLs may hold passwords.
pub const ENVIRONMENT_FILE: &str = "/etc/systemd/system/coracle.service.env";

/// Renders the unit that runs a subcommand of `binary` with `flags`.
pub fn unit(binary: &Path, subcommand: &str, flags: &[String], data_dir: &Path) -> Result<String> {
    let binary = quote(&binary.to_string_lossy())?;
    let data_dir = quote(&data_dir.to_string_lossy())?;
    let mut command = format!("{binary} {subcommand}");
    for flag in flags {
        // Command lines also expand variables.
        command = format!("{command} \\\n    {}", quote(flag)?.replace('$', "$$"));
    }
    Ok(format!(
        "# Written by `coracle service install`, which replaces this file. Make changes with `systemctl edit coracle`.
[Unit]
Description=Coracle (Kubernetes)
Wants=network-online.target
After=network-online.target local-fs.target time-sync.target firewalld.service nftables.service
# At shutdown these end the iSCSI sessions, which must outlast the pods that write to them.
After=iscsid.service open-iscsi.service iscsi.service iscsi-shutdown.service
RequiresMountsFor={data_dir}
StartLimitIntervalSec=0

[Service]
Type=notify
SyslogIdentifier=coracle
EnvironmentFile=-{ENVIRONMENT_FILE}
ExecStart={command}
# Stops the pods gracefully, but only when the host shuts down.
ExecStopPost=-{binary} host-shutdown
# Pods keep running when the service stops or restarts.
KillMode=process
Delegate=yes
Restart=always
RestartSec=5
TimeoutStartSec=300
TimeoutStopSec=150
OOMScoreAdjust=-999
TasksMax=infinity
LimitNOFILE=1048576
LimitNPROC=infinity
LimitCORE=infinity

[Install]
WantedBy=multi-user.target
"
    ))
}

/// Renders the unit that applies the restart policies of the containers in `data_dir`.
pub fn containers_unit(binary: &Path, data_dir: &Path) -> Result<String> {
    let binary = quote(&binary.to_string_lossy())?;
    let data_dir = quote(&data_dir.to_string_lossy())?;
    let argument = data_dir.replace('$', "$$");
    Ok(format!(
        "# Written by `coracle service install-restarts`, which replaces this file.
[Unit]
Description=Coracle (containers with a restart policy)
Wants=network-online.target
After=network-online.target local-fs.target firewalld.service nftables.service
RequiresMountsFor={data_dir}

[Service]
Type=oneshot
RemainAfterExit=yes
# One container that fails to start must not keep the others from being stopped gracefully.
ExecStart=-{binary} system restore --data-dir {argument}
# Does nothing unless the host shuts down.
ExecStop=-{binary} host-shutdown
KillMode=process
TimeoutStopSec=150

[Install]
WantedBy=multi-user.target
"
    ))
}

/// Returns whether a unit of [`containers_unit`] is that of this data directory.
pub fn is_for_data_dir(unit: &str, data_dir: &Path) -> bool {
    let named = unit.lines().find_map(|line| line.strip_prefix("RequiresMountsFor="));
    quote(&data_dir.to_string_lossy()).is_ok_and(|own| named == Some(&own))
}

/// Renders an environment file.
pub fn environment(variables: &[(String, String)]) -> Result<String> {
    let line = |(name, value): &(String, String)| {
        ensure!(!value.contains(char::is_control), "${name} contains a control character");
        Ok(format!("{name}=\"{}\"\n", escape(value, &['\\', '"', '$', '`'])))
    };
    variables.iter().map(line).collect()
}

fn quote(word: &str) -> Result<String> {
    ensure!(!word.contains(char::is_control), "{word:?} contains a control character");
    let is_plain = word.chars().all(|character| character.is_ascii_alphanumeric() || "-_=/.,:".contains(character));
    Ok(if is_plain { word.to_owned() } else { format!("\"{}\"", escape(word, &['\\', '"']).replace('%', "%%")) })
}

/// `special` must start with the backslash.
fn escape(text: &str, special: &[char]) -> String {
    special.iter().fold(text.to_owned(), |text, character| text.replace(*character, &format!("\\{character}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_what_systemd_would_interpret() {
        let flags = ["--no-node".to_owned(), r#"--data-dir=/a b/100%/$HOME/"x"\"#.to_owned()];
        let text = unit(Path::new("/usr/bin/coracle"), "up", &flags, Path::new("/a b/100%")).expect("unit");
        let command = r#"
ExecStart=/usr/bin/coracle up \
    --no-node \
    "--data-dir=/a b/100%%/$$HOME/\"x\"\\"
"#;
        assert!(text.contains(command) && text.contains("\nRequiresMountsFor=\"/a b/100%%\"\n"), "{text}");
        let text = containers_unit(Path::new("/usr/bin/coracle"), Path::new("/a $b")).expect("unit");
        assert!(text.contains("\nExecStart=-/usr/bin/coracle system restore --data-dir \"/a $$b\"\n"), "{text}");
        let variables = [("HTTPS_PROXY".to_owned(), r#"http://u:p%40$"\@proxy"#.to_owned())];
        assert_eq!(environment(&variables).expect("file"), "HTTPS_PROXY=\"http://u:p%40\\$\\\"\\\\@proxy\"\n");
    }

    #[test]
    fn pods_stop_before_their_network_and_their_iscsi_sessions() {
        let text = unit(Path::new("/usr/bin/coracle"), "up", &[], Path::new("/data")).expect("unit");
        let after =
            Vec::from_iter(text.lines().filter_map(|line| line.strip_prefix("After=")).flat_map(str::split_whitespace));
        for name in ["network-online.target", "iscsid.service", "open-iscsi.service"] {
            assert!(after.contains(&name), "{name}: {text}");
        }
    }

    #[test]
    fn rejects_line_breaks() {
        assert!(unit(Path::new("/usr/bin/coracle"), "up", &["--log=a\nb".to_owned()], Path::new("/data")).is_err());
        assert!(environment(&[("NO_PROXY".to_owned(), "a\nb".to_owned())]).is_err());
    }
}
