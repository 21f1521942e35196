//! The `coracle` binary. It has only what a library cannot, because nothing else is compiled while this crate is.

#[global_allocator]
static ALLOCATOR: coracle_host::Allocator = coracle_host::Allocator;

coracle_host::forbid_huge_pages_from_the_start!();

fn main() -> std::process::ExitCode {
    coracle_cli::main(env!("CORACLE_COMMIT"))
}
