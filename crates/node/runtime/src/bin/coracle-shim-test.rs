//! A standalone shim for tests, whose own `main` cannot dispatch to it.

fn main() {
    let arguments = std::env::args().collect::<Vec<_>>();
    std::process::exit(coracle_runtime::run_internal_command(&arguments).unwrap_or(2));
}
