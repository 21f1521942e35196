//! The system call numbers of the seccomp filters, against the kernel's headers.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::process::{Command, Stdio};

use coracle_runtime::internals::{Abi, X32_BIT};

/// Calls from this number on are younger than Debian 12's headers.
const AFTER_LINUX_6_1: u32 = 451;

fn preprocess(triple: &str, flags: &[&str], source: &str) -> String {
    let mut cpp = Command::new("cpp");
    cpp.args(["-nostdinc", "-undef", "-P", "-I", &format!("/usr/{triple}/include")]).args(flags);
    let mut child = cpp.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("cpp: run scripts/setup");
    child.stdin.take().unwrap().write_all(format!("#include <asm/unistd.h>\n{source}").as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "headers for {triple}: run scripts/setup");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the system calls that the kernel's headers define.
fn header_numbers(triple: &str, define: &str) -> BTreeMap<String, u32> {
    let macros = preprocess(triple, &["-dM", define], "");
    let lines = macros.lines().filter_map(|line| {
        let name = line.split(' ').nth(1)?;
        let call = name.strip_prefix("__NR_").or(name.strip_prefix("__ARM_NR_"))?;
        let is_call = call == call.to_lowercase() && !["syscalls", "arch_specific_syscall"].contains(&call);
        is_call.then(|| format!("\"{call}\" {name}\n"))
    });
    let expanded = preprocess(triple, &[define], &lines.collect::<String>());
    let term = |text: &str| text.strip_prefix("0x").map_or_else(|| text.parse(), |hex| u32::from_str_radix(hex, 16));
    let numbers = expanded.lines().filter_map(|line| {
        let (call, sum) = line.strip_prefix('"')?.split_once('"')?;
        let terms = sum.split(['(', ')', '+', ' ']).filter(|text| !text.is_empty());
        Some((call.to_owned(), terms.map(|text| term(text).unwrap()).sum()))
    });
    numbers.collect()
}

#[test]
fn numbers_match_the_kernel_headers() {
    for (abi, triple, define) in [
        (Abi::X86_64, "x86_64-linux-gnu", "-D__x86_64__"),
        (Abi::X86, "x86_64-linux-gnu", "-D__i386__"),
        (Abi::X32, "x86_64-linux-gnu", "-D__ILP32__"),
        (Abi::Arm64, "aarch64-linux-gnu", "-D__aarch64__"),
        (Abi::Arm, "arm-linux-gnueabihf", "-D__ARM_EABI__"),
    ] {
        let headers = header_numbers(triple, define);
        assert!(headers.len() > 300, "{abi:?}");
        for (name, number) in &headers {
            assert_eq!(abi.number(name), Some(*number), "{abi:?} {name}");
        }
        for name in include_str!("../../src/seccomp/syscalls.txt").lines().filter_map(|line| line.split(' ').next()) {
            let is_old = abi.number(name).is_some_and(|number| number & !X32_BIT < AFTER_LINUX_6_1);
            assert!(!is_old || headers.contains_key(name) || name == "uretprobe", "{abi:?} {name}");
        }
    }
}
