//! Parses and formats the signal names used in images and pods.

/// Names without `SIG`, by number from 1. Source: signal(7), x86 and ARM.
const NAMES: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE", "ALRM", "TERM",
    "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO",
    "PWR", "SYS",
];
/// The first and last real-time signal, as numbered by glibc.
const REAL_TIME: (i32, i32) = (34, 64);

/// Parses a signal such as `SIGTERM`, `term`, `15` or `SIGRTMIN+3`.
#[must_use]
pub fn number(text: &str) -> Option<i32> {
    let upper = text.trim().to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    if let Ok(number) = upper.parse::<i32>() {
        return (1..=REAL_TIME.1).contains(&number).then_some(number);
    }
    let name = match name {
        "IOT" => "ABRT",
        "CLD" => "CHLD",
        "POLL" => "IO",
        name => name,
    };
    if let Some(index) = NAMES.iter().position(|candidate| *candidate == name) {
        return i32::try_from(index + 1).ok();
    }
    let offset = |rest: &str| if rest.is_empty() { Some(0) } else { rest.parse::<i32>().ok() };
    let number = match (name.strip_prefix("RTMIN"), name.strip_prefix("RTMAX")) {
        (Some(rest), _) => REAL_TIME.0.checked_add(offset(rest)?)?,
        (_, Some(rest)) => REAL_TIME.1.checked_add(offset(rest)?)?,
        _ => return None,
    };
    (REAL_TIME.0..=REAL_TIME.1).contains(&number).then_some(number)
}

/// Returns the canonical name for the container status, `SIGTERM` by default.
pub(crate) fn name(text: &str) -> String {
    let Some(number) = number(text) else { return "SIGTERM".to_owned() };
    let listed = usize::try_from(number - 1).ok().and_then(|index| NAMES.get(index));
    match listed {
        Some(name) => format!("SIG{name}"),
        None if number == REAL_TIME.0 => "SIGRTMIN".to_owned(),
        None if number == REAL_TIME.1 => "SIGRTMAX".to_owned(),
        // The API names the upper half from the end, as `kill -l` does.
        None if number > REAL_TIME.0.midpoint(REAL_TIME.1) => format!("SIGRTMAX-{}", REAL_TIME.1 - number),
        None if number < REAL_TIME.0 => number.to_string(),
        None => format!("SIGRTMIN+{}", number - REAL_TIME.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_have_names_and_numbers() {
        let numbers = ["SIGTERM", "quit", "9", "SIGRTMIN+3", "SIGRTMAX", "SIGNOPE", "99"].map(number);
        assert_eq!(numbers, [Some(15), Some(3), Some(9), Some(37), Some(64), None, None]);
        assert_eq!(["", "3", "SIGRTMIN+3"].map(name), ["SIGTERM", "SIGQUIT", "SIGRTMIN+3"]);
        assert_eq!(["SIGIOT", "cld", "SIGPOLL", "50"].map(name), ["SIGABRT", "SIGCHLD", "SIGIO", "SIGRTMAX-14"]);
        assert_eq!(number("RTMIN+2147483647"), None);
        assert_eq!(number("SYS"), Some(libc::SIGSYS));
    }
}
