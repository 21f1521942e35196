//! Compiles seccomp rules to classic BPF. Source: seccomp(2), linux/filter.h, linux/seccomp.h, linux/audit.h.

use std::collections::BTreeMap;

use coracle_host::seccomp::{INSTRUCTIONS_MAX, Instruction};

use super::numbers::{Abi, X32_BIT};
use super::{Action, Compare, Condition, Profile, Rule};

const LOAD_CONSTANT: u16 = 0x00;
const LOAD: u16 = 0x20;
const JUMP: u16 = 0x05;
const JUMP_EQUAL: u16 = 0x15;
const JUMP_GREATER: u16 = 0x25;
const JUMP_GREATER_OR_EQUAL: u16 = 0x35;
const AND: u16 = 0x54;
const RETURN: u16 = 0x06;

/// Offsets in `struct seccomp_data`.
const NUMBER: u32 = 0;
const ARCHITECTURE: u32 = 4;
const ARGUMENTS: u32 = 16;

/// `ENOSYS`, for calls that the filter does not know.
const NOT_IMPLEMENTED: Action = Action::Errno(38);

/// Placeholder for a jump to the end of the rule, patched once the distance is known.
const FAIL: u8 = u8::MAX;

/// Compiles one profile per ABI into a filter. Calls of any other ABI fail with `ENOSYS`.
pub(super) fn compile(profiles: &[Profile]) -> Result<Vec<Instruction>, String> {
    let mut program = Vec::new();
    for profile in profiles {
        let mut body = body(profile)?;
        // x32 shares its audit architecture with x86-64 and differs by a bit in the number.
        let (with_bit, without_bit) = if profile.abi == Abi::X32 { (1, 0) } else { (0, 1) };
        program.extend([
            plain(LOAD, ARCHITECTURE),
            jump(JUMP_EQUAL, profile.abi.audit_arch(), 0, 2),
            plain(LOAD, NUMBER),
            jump(JUMP_GREATER_OR_EQUAL, X32_BIT, with_bit, without_bit),
            plain(JUMP, u32::try_from(body.len()).unwrap_or(u32::MAX)),
        ]);
        program.append(&mut body);
    }
    program.push(ret(NOT_IMPLEMENTED));
    if program.len() > INSTRUCTIONS_MAX {
        return Err("seccomp profile is too large".to_owned());
    }
    Ok(program)
}

/// Compiles the rules of one ABI. The accumulator holds the number of the call.
fn body(profile: &Profile) -> Result<Vec<Instruction>, String> {
    let deny = ret(profile.default);
    let mut by_number: BTreeMap<u32, Vec<&Rule>> = BTreeMap::new();
    for rule in &profile.rules {
        by_number.entry(rule.number).or_default().push(rule);
    }
    let mut program = Vec::new();
    let mut allowed = Vec::new();
    for (number, rules) in &by_number {
        match rules.as_slice() {
            [Rule { conditions, action: Action::Allow, .. }, ..]
                if conditions.is_empty() && !profile.abi.is_private(*number) =>
            {
                allowed.push(*number);
            }
            rules => special(&mut program, *number, rules, profile)?,
        }
    }
    // Calls newer than the profile fail with ENOSYS, the only error on which programs fall back to older calls. Source: runc
    // `libcontainer/seccomp/patchbpf`.
    let allows = matches!(profile.default, Action::Allow | Action::Log | Action::Trace(_));
    if let (Some(last), false) = (by_number.keys().rfind(|number| !profile.abi.is_private(**number)), allows) {
        program.extend([jump(JUMP_GREATER, *last, 0, 1), ret(NOT_IMPLEMENTED)]);
    }
    for (low, high) in ranges(&allowed) {
        program.extend([
            jump(JUMP_GREATER, high, 3, 0),
            jump(JUMP_GREATER_OR_EQUAL, low, 0, 1),
            ret(Action::Allow),
            deny,
        ]);
    }
    program.push(deny);
    Ok(program)
}

/// Merges consecutive numbers into inclusive ranges.
fn ranges(numbers: &[u32]) -> Vec<(u32, u32)> {
    let mut ranges: Vec<(u32, u32)> = Vec::new();
    for number in numbers {
        match ranges.last_mut() {
            Some((_, high)) if *high + 1 == *number => *high = *number,
            _ => ranges.push((*number, *number)),
        }
    }
    ranges
}

/// Compiles the rules of a system call that is not part of an allowed range.
fn special(program: &mut Vec<Instruction>, number: u32, rules: &[&Rule], profile: &Profile) -> Result<(), String> {
    let mut body = Vec::new();
    for rule in rules {
        let mut part = rule.conditions.iter().flat_map(|each| condition(each, profile.abi)).collect::<Vec<_>>();
        part.push(ret(rule.action));
        let length = part.len();
        for (index, step) in part.iter_mut().enumerate() {
            let distance = u8::try_from(length - index - 1).map_err(|_| "seccomp rule has too many conditions")?;
            for target in [&mut step.jump_true, &mut step.jump_false] {
                if *target == FAIL {
                    *target = distance;
                }
            }
        }
        body.append(&mut part);
    }
    body.push(ret(profile.default));
    let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
    program.push(jump(JUMP_EQUAL, number, 1, 0));
    program.push(plain(JUMP, length));
    program.append(&mut body);
    Ok(())
}

/// Compiles a condition, which falls through if it holds and otherwise jumps to [`FAIL`].
fn condition(condition: &Condition, abi: Abi) -> Vec<Instruction> {
    let index = ARGUMENTS + 8 * u32::from(condition.argument);
    let load_low = plain(LOAD, index);
    let load_high = if abi.has_32_bit_arguments() { plain(LOAD_CONSTANT, 0) } else { plain(LOAD, index + 4) };
    match condition.compare {
        Compare::Equal(value) => {
            vec![load_high, jump(JUMP_EQUAL, high(value), 0, FAIL), load_low, jump(JUMP_EQUAL, low(value), 0, FAIL)]
        }
        Compare::NotEqual(value) => {
            vec![load_high, jump(JUMP_EQUAL, high(value), 0, 2), load_low, jump(JUMP_EQUAL, low(value), FAIL, 0)]
        }
        Compare::Masked(mask, value) => vec![
            load_high,
            plain(AND, high(mask)),
            jump(JUMP_EQUAL, high(value), 0, FAIL),
            load_low,
            plain(AND, low(mask)),
            jump(JUMP_EQUAL, low(value), 0, FAIL),
        ],
        Compare::Greater(value) => above(load_high, load_low, value, JUMP_GREATER),
        Compare::GreaterOrEqual(value) => above(load_high, load_low, value, JUMP_GREATER_OR_EQUAL),
        Compare::Less(value) => below(load_high, load_low, value, JUMP_GREATER_OR_EQUAL),
        Compare::LessOrEqual(value) => below(load_high, load_low, value, JUMP_GREATER),
    }
}

fn above(load_high: Instruction, load_low: Instruction, value: u64, last: u16) -> Vec<Instruction> {
    vec![
        load_high,
        jump(JUMP_GREATER, high(value), 3, 0),
        jump(JUMP_EQUAL, high(value), 0, FAIL),
        load_low,
        jump(last, low(value), 0, FAIL),
    ]
}

fn below(load_high: Instruction, load_low: Instruction, value: u64, last: u16) -> Vec<Instruction> {
    vec![
        load_high,
        jump(JUMP_GREATER, high(value), FAIL, 0),
        jump(JUMP_EQUAL, high(value), 0, 2),
        load_low,
        jump(last, low(value), FAIL, 0),
    ]
}

#[expect(clippy::cast_possible_truncation, reason = "truncation is intended")]
fn low(value: u64) -> u32 {
    value as u32
}

fn high(value: u64) -> u32 {
    low(value >> 32)
}

fn plain(code: u16, k: u32) -> Instruction {
    Instruction { code, jump_true: 0, jump_false: 0, k }
}

fn jump(code: u16, k: u32, jump_true: u8, jump_false: u8) -> Instruction {
    Instruction { code, jump_true, jump_false, k }
}

fn ret(action: Action) -> Instruction {
    let value = match action {
        Action::Allow => 0x7fff_0000,
        Action::Errno(errno) => 0x0005_0000 | u32::from(errno),
        Action::Kill => 0x8000_0000,
        Action::KillThread => 0,
        Action::Trap => 0x0003_0000,
        Action::Log => 0x7ffc_0000,
        Action::Trace(data) => 0x7ff0_0000 | u32::from(data),
    };
    plain(RETURN, value)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Interprets a filter like the kernel.
    fn run(program: &[Instruction], number: u32, arguments: [u64; 6]) -> u32 {
        run_on(Abi::X86_64.audit_arch(), program, number, arguments)
    }

    fn run_on(architecture: u32, program: &[Instruction], number: u32, arguments: [u64; 6]) -> u32 {
        let mut data = vec![number, architecture, 0, 0];
        data.extend(arguments.iter().flat_map(|argument| [low(*argument), high(*argument)]));
        let mut index = 0;
        let mut accumulator = 0;
        loop {
            let Instruction { code, jump_true, jump_false, k } = program[index];
            index += 1;
            let condition = match code {
                LOAD => {
                    accumulator = data[k as usize / 4];
                    continue;
                }
                LOAD_CONSTANT => {
                    accumulator = k;
                    continue;
                }
                AND => {
                    accumulator &= k;
                    continue;
                }
                JUMP => {
                    index += k as usize;
                    continue;
                }
                RETURN => return k,
                JUMP_EQUAL => accumulator == k,
                JUMP_GREATER => accumulator > k,
                JUMP_GREATER_OR_EQUAL => accumulator >= k,
                other => panic!("unknown instruction {other:#x}"),
            };
            index += usize::from(if condition { jump_true } else { jump_false });
        }
    }

    fn rule(number: u32, conditions: &[(u8, Compare)], action: Action) -> Rule {
        let conditions =
            conditions.iter().map(|(argument, compare)| Condition { argument: *argument, compare: *compare });
        Rule { number, conditions: conditions.collect(), action }
    }

    #[test]
    fn compiles_every_comparison() {
        let big = 0x1_0000_0005_u64;
        let around = [0, big - 1, big, big + 1, 5, u64::MAX];
        let cases: [(Compare, fn(u64, u64) -> bool); 6] = [
            (Compare::Equal(big), |a, b| a == b),
            (Compare::NotEqual(big), |a, b| a != b),
            (Compare::Greater(big), |a, b| a > b),
            (Compare::GreaterOrEqual(big), |a, b| a >= b),
            (Compare::Less(big), |a, b| a < b),
            (Compare::LessOrEqual(big), |a, b| a <= b),
        ];
        for (compare, expected) in cases {
            let rules = vec![rule(7, &[(2, compare)], Action::Allow)];
            let program = compile(&[Profile { abi: Abi::X86_64, default: Action::Errno(1), rules }]).unwrap();
            for value in around {
                let allowed = run(&program, 7, [0, 0, value, 0, 0, 0]) == 0x7fff_0000;
                assert_eq!(allowed, expected(value, big), "{compare:?} {value:#x}");
            }
        }
    }

    #[test]
    fn each_abi_has_its_own_numbers() {
        let profile =
            |abi, number| Profile { abi, default: Action::Errno(1), rules: vec![rule(number, &[], Action::Allow)] };
        let profiles = [profile(Abi::X86_64, 1), profile(Abi::X86, 2)];
        let check = |count: usize, architecture: u32, expected: [Action; 3]| {
            let program = compile(&profiles[..count]).unwrap();
            let results = [0, 1, 2].map(|number| run_on(architecture, &program, number, [0; 6]));
            assert_eq!(results, expected.map(|action| ret(action).k), "{architecture:#x}");
        };
        let deny = Action::Errno(1);
        check(2, Abi::X86_64.audit_arch(), [deny, Action::Allow, NOT_IMPLEMENTED]);
        check(2, Abi::X86.audit_arch(), [deny, deny, Action::Allow]);
        check(2, 7, [NOT_IMPLEMENTED; 3]);
        check(1, Abi::X86.audit_arch(), [NOT_IMPLEMENTED; 3]);
    }

    #[test]
    fn default_profile_works_on_every_abi() {
        let caps = coracle_host::caps::Caps::default();
        for abis in [&[Abi::X86_64, Abi::X86, Abi::X32][..], &[Abi::Arm64, Abi::Arm]] {
            let profiles = abis.iter().map(|abi| crate::seccomp::default::profile(caps, *abi)).collect::<Vec<_>>();
            let program = compile(&profiles).unwrap();
            for abi in abis {
                let check = |name: &str, argument: u64, expected| {
                    let result =
                        run_on(abi.audit_arch(), &program, abi.number(name).unwrap(), [argument, 0, 0, 0, 0, 0]);
                    assert_eq!(result, ret(expected).k, "{abi:?} {name}");
                };
                let own: &[&str] = match abi {
                    Abi::Arm => &["set_tls", "cacheflush", "ugetrlimit", "arm_sync_file_range", "send", "recv"],
                    _ => &["getrlimit", "sync_file_range"],
                };
                for name in ["read", "execve", "renameat", "setrlimit", "fchmodat2"].iter().chain(own) {
                    check(name, 0, Action::Allow);
                }
                check("mount", 0, Action::Errno(1));
                check("socket", 2, Action::Allow);
                check("socket", 40 | 1 << 32, Action::Errno(1));
                check("file_setattr", 0, NOT_IMPLEMENTED);
            }
        }
    }

    #[test]
    fn rules_are_tried_in_order() {
        let rules = vec![
            rule(1, &[], Action::Allow),
            rule(2, &[], Action::Allow),
            rule(4, &[(0, Compare::Masked(0xf0, 0x10)), (1, Compare::Equal(3))], Action::Allow),
            rule(4, &[(0, Compare::Equal(9))], Action::Log),
            rule(5, &[], Action::Errno(38)),
        ];
        let program = compile(&[Profile { abi: Abi::X86_64, default: Action::Errno(1), rules }]).unwrap();
        let check = |number, first, second, expected| {
            assert_eq!(
                run(&program, number, [first, second, 0, 0, 0, 0]),
                ret(expected).k,
                "{number} {first} {second}"
            );
        };
        check(0, 0, 0, Action::Errno(1));
        check(1, 0, 0, Action::Allow);
        check(2, 0, 0, Action::Allow);
        check(3, 0, 0, Action::Errno(1));
        check(4, 0x1f, 3, Action::Allow);
        check(4, 0x1f, 4, Action::Errno(1));
        check(4, 9, 3, Action::Log);
        check(5, 0, 0, Action::Errno(38));
        check(6, 0, 0, Action::Errno(38));
        check(X32_BIT + 1, 0, 0, Action::Errno(38));
    }
}
