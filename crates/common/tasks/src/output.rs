//! Replacements for `println!` and `eprintln!`, which Clippy forbids because they panic on a closed pipe or a full disk.

/// Prints a line to standard output, and ignores a failure.
#[macro_export]
macro_rules! say {
    ($($text:tt)*) => {{
        use ::std::io::Write as _;
        let _ = writeln!(::std::io::stdout(), $($text)*);
    }};
}

/// Prints a line to standard error, and ignores a failure.
#[macro_export]
macro_rules! complain {
    ($($text:tt)*) => {{
        use ::std::io::Write as _;
        let _ = writeln!(::std::io::stderr(), $($text)*);
    }};
}
