//! Restricts a container's devices on cgroup v2, where a BPF program replaces the `devices` controller.
//!
//! The kernel runs the program whenever a process of the cgroup opens or creates a device node. The program allows the
//! same devices as libcontainer does on cgroup v1. See "Device controller" in the kernel's cgroup v2 documentation.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

use nix::sys::resource::{Resource, getrlimit, setrlimit};

use super::device_rule::DeviceRule;

/// Device types and access bits of `struct bpf_cgroup_dev_ctx` (linux/bpf.h).
const BLOCK: i32 = 1;
const CHARACTER: i32 = 2;
const MKNOD: i32 = 1;
const READ: i32 = 2;
const WRITE: i32 = 4;
const ALL: i32 = MKNOD | READ | WRITE;

/// The character devices that every container may use: null, zero, full, random, urandom, tty, console, ptmx and tun.
const STANDARD: [(i32, i32); 9] = [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (5, 1), (5, 2), (10, 200)];
/// The major number of `/dev/pts/*`.
const TERMINALS: i32 = 136;

/// Commands and arguments of bpf(2).
const BPF_PROG_LOAD: libc::c_long = 5;
const BPF_PROG_ATTACH: libc::c_long = 8;
const BPF_PROG_TYPE_CGROUP_DEVICE: u32 = 15;
const BPF_CGROUP_DEVICE: u32 = 6;
/// With this flag, programs of child cgroups add restrictions and cannot replace this program.
const BPF_F_ALLOW_MULTI: u32 = 2;

/// Opcodes of eBPF (RFC 9669).
const LOAD_WORD: u8 = 0x61;
const AND: u8 = 0x57;
const SHIFT_RIGHT: u8 = 0x77;
const MOVE: u8 = 0xb7;
const JUMP_IF_DIFFERENT: u8 = 0x55;
const JUMP_IF_ANY_BIT: u8 = 0x45;
const EXIT: u8 = 0x95;

/// The program's registers. The kernel provides the context in register 1 and reads the result from register 0.
const RESULT: u8 = 0;
const CONTEXT: u8 = 1;
const KIND: u8 = 2;
const ACCESS: u8 = 3;
const MAJOR: u8 = 4;
const MINOR: u8 = 5;

/// Allows some kinds of access to matching devices. `None` matches any number.
struct Rule {
    kind: i32,
    major: Option<i32>,
    minor: Option<i32>,
    access: i32,
}

/// `struct bpf_insn` on a little-endian machine.
#[repr(C)]
struct Instruction {
    opcode: u8,
    /// The destination register in the low four bits, and the source register in the high four bits.
    registers: u8,
    offset: i16,
    value: i32,
}

/// The start of `union bpf_attr` for `BPF_PROG_LOAD`.
#[repr(C)]
struct LoadArguments {
    program_type: u32,
    length: u32,
    instructions: u64,
    license: u64,
}

/// The start of `union bpf_attr` for `BPF_PROG_ATTACH`.
#[repr(C)]
struct AttachArguments {
    target: i32,
    program: i32,
    attach_type: u32,
    flags: u32,
}

/// Denies a cgroup access to all devices except the standard devices and `allowed`. This lasts until it is removed.
pub(super) fn attach(group: &Path, allowed: &[DeviceRule<'_>]) -> io::Result<()> {
    let group = File::open(group)?;

    // Before Linux 5.11, the programs of all containers count towards one limit on locked memory.
    let (soft, hard) = getrlimit(Resource::RLIMIT_MEMLOCK)?;
    let _ = setrlimit(Resource::RLIMIT_MEMLOCK, libc::RLIM_INFINITY, libc::RLIM_INFINITY);
    let loaded = load(&program(&rules(allowed)));
    setrlimit(Resource::RLIMIT_MEMLOCK, soft, hard)?;

    let program = loaded?;
    let arguments = AttachArguments {
        target: group.as_raw_fd(),
        program: program.as_raw_fd(),
        attach_type: BPF_CGROUP_DEVICE,
        flags: BPF_F_ALLOW_MULTI,
    };
    bpf(BPF_PROG_ATTACH, &arguments).map(drop)
}

fn rules(allowed: &[DeviceRule<'_>]) -> Vec<Rule> {
    // Creating a node is harmless, because opening it is checked separately.
    let mut rules = vec![
        Rule { kind: CHARACTER, major: None, minor: None, access: MKNOD },
        Rule { kind: BLOCK, major: None, minor: None, access: MKNOD },
        Rule { kind: CHARACTER, major: Some(TERMINALS), minor: None, access: ALL },
    ];
    for (major, minor) in STANDARD {
        rules.push(Rule { kind: CHARACTER, major: Some(major), minor: Some(minor), access: ALL });
    }

    for device in allowed {
        let granted = |letter, bit| if device.access.contains(letter) { bit } else { 0 };
        rules.push(Rule {
            kind: if device.kind == "b" { BLOCK } else { CHARACTER },
            major: device.major,
            minor: device.minor,
            access: granted('r', READ) | granted('w', WRITE) | granted('m', MKNOD),
        });
    }
    rules
}

fn program(rules: &[Rule]) -> Vec<Instruction> {
    let operation = |opcode, registers, value| Instruction { opcode, registers, offset: 0, value };
    let read =
        |register: u8, offset| Instruction { opcode: LOAD_WORD, registers: register | CONTEXT << 4, offset, value: 0 };
    let answer = |is_allowed: bool| [operation(MOVE, RESULT, is_allowed.into()), operation(EXIT, 0, 0)];

    // The first word of the context has the device type in its low half and the requested access in its high half.
    let mut code = vec![read(KIND, 0), read(ACCESS, 0), read(MAJOR, 4), read(MINOR, 8)];
    code.extend([operation(AND, KIND, 0xffff), operation(SHIFT_RIGHT, ACCESS, 16)]);

    for rule in rules {
        let mut steps = vec![operation(JUMP_IF_DIFFERENT, KIND, rule.kind)];
        steps.extend((rule.access != ALL).then(|| operation(JUMP_IF_ANY_BIT, ACCESS, ALL & !rule.access)));
        steps.extend(rule.major.map(|major| operation(JUMP_IF_DIFFERENT, MAJOR, major)));
        steps.extend(rule.minor.map(|minor| operation(JUMP_IF_DIFFERENT, MINOR, minor)));

        // A failed test skips the remaining tests and the two instructions of the answer.
        for (step, offset) in steps.iter_mut().rev().zip(2..) {
            step.offset = offset;
        }
        code.extend(steps);
        code.extend(answer(true));
    }

    code.extend(answer(false));
    code
}

#[expect(unsafe_code, reason = "the kernel returns a new descriptor as a number")]
fn load(code: &[Instruction]) -> io::Result<OwnedFd> {
    let arguments = LoadArguments {
        program_type: BPF_PROG_TYPE_CGROUP_DEVICE,
        length: code.len() as u32,
        instructions: code.as_ptr() as u64,
        license: c"Apache-2.0".as_ptr() as u64,
    };
    let descriptor = bpf(BPF_PROG_LOAD, &arguments)?;
    // SAFETY: The call has just created this descriptor, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}

#[expect(unsafe_code, reason = "this system call has no safe wrapper")]
fn bpf<T>(command: libc::c_long, arguments: &T) -> io::Result<i32> {
    // SAFETY: The pointer and the size describe `arguments`. Both commands only read it and the memory that it names.
    match unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_ref(arguments), size_of::<T>()) } {
        -1 => Err(io::Error::last_os_error()),
        result => Ok(result as i32),
    }
}
