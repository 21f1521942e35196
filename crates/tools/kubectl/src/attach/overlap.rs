//! Finds the output of a terminal that is both at the end of the log and at the beginning of the attached stream.

use std::time::Duration;

use anyhow::Result;
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// The overlap was sent before the log was read, so a stream that is silent for this long has no more of it.
const SILENCE_MAX: Duration = Duration::from_millis(500);

/// Reads the beginning of `stream`, and returns the part that is new. `logged` is what the log gained during the attach.
pub async fn skip(logged: &[u8], mut stream: impl AsyncRead + Unpin) -> Result<Vec<u8>> {
    let mut head = Vec::new();
    while head.len() < logged.len() {
        let Ok(count) = tokio::time::timeout(SILENCE_MAX, stream.read_buf(&mut head)).await else { break };
        if count? == 0 {
            break;
        }
    }

    // A stream begins at the beginning of a line.
    let mut starts = (0..logged.len()).filter(|at| *at == 0 || logged[at - 1] == b'\n');
    Ok(starts.find_map(|at| head.strip_prefix(&logged[at..])).unwrap_or(&head).to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn skips_only_what_the_log_has() -> Result<()> {
        for (logged, stream, expected) in [
            ("", "a\n", "a\n"),
            ("a\nb\n", "a\nb\n$ ", "$ "),
            ("a\nb\n", "b\nc\n", "c\n"),
            ("ab\n", "b\n", "b\n"),
            ("a\n", "", ""),
        ] {
            let mut stream = stream.as_bytes();
            let new = skip(logged.as_bytes(), &mut stream).await?;
            assert_eq!([&new, stream].concat(), expected.as_bytes(), "{logged:?}");
        }
        Ok(())
    }
}
