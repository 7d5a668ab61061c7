//! Builds the seccomp filter: Docker's default allowlist, plus the system calls that added capabilities need.
//!
//! The filter is a classic BPF program that a process installs just before it executes the command. External OCI
//! runtimes get the same rules as an OCI profile. Unlisted calls fail with `EPERM`. Calls that are newer than the list
//! fail with `ENOSYS`, so that programs fall back to older calls. 32-bit programs use different call numbers and have
//! their own section. This module generates the program itself to avoid a system dependency on libseccomp.
//!
//! A container can have its own [`Profile`] instead.

mod compile;
#[cfg(test)]
mod interpreter;
mod profile;

use std::io;
use std::rc::Rc;
use std::str::FromStr;

use libc::sock_filter;
use serde_json::{Value, json};

use self::profile::Host;
pub(super) use self::profile::Profile;
use super::Privileges;

/// The system call table of one architecture.
struct Architecture {
    /// The architecture's name in OCI profiles.
    name: &'static str,
    /// The architecture's number in `struct seccomp_data` (linux/audit.h).
    number: u32,
    /// Returns the number of a call, if the architecture has it.
    call: fn(&str) -> Option<u32>,
}

/// Expands to a function that looks up a call's number in a table of the `syscalls` crate.
macro_rules! numbers_of {
    ($architecture:ident) => {
        |name| syscalls::$architecture::Sysno::from_str(name).ok().map(|call| call.id().cast_unsigned())
    };
}

/// The host's architecture, followed by its 32-bit compatibility architecture.
#[cfg(target_arch = "x86_64")]
const ARCHITECTURES: [Architecture; 2] = X86;
#[cfg(target_arch = "aarch64")]
const ARCHITECTURES: [Architecture; 2] = ARM;

#[cfg(any(target_arch = "x86_64", test))]
const X86: [Architecture; 2] = [
    Architecture { name: "SCMP_ARCH_X86_64", number: 0xC000_003E, call: numbers_of!(x86_64) },
    Architecture { name: "SCMP_ARCH_X86", number: 0x4000_0003, call: numbers_of!(x86) },
];
#[cfg(any(target_arch = "aarch64", test))]
const ARM: [Architecture; 2] = [
    Architecture { name: "SCMP_ARCH_AARCH64", number: 0xC000_00B7, call: aarch64_number },
    Architecture { name: "SCMP_ARCH_ARM", number: 0x4000_0028, call: arm_number },
];

/// The first call number that is private to 32-bit ARM (arch/arm/include/uapi/asm/unistd.h).
const ARM_PRIVATE: u32 = 0xF_0000;

/// The `clone` flags that create namespaces: NEWNS, NEWCGROUP, NEWUTS, NEWIPC, NEWUSER, NEWPID and NEWNET.
const CLONE_NAMESPACES: u32 = 0x7E02_0000;

/// Personalities that do not affect address randomization: Linux, Linux32, both with UNAME26, and the query value.
const PERSONALITIES: [u32; 5] = [0, 0x8, 0x2_0000, 0x2_0008, 0xffff_ffff];

const ALLOW: u32 = libc::SECCOMP_RET_ALLOW;
const DENY: u32 = libc::SECCOMP_RET_ERRNO | libc::EPERM as u32;
const UNKNOWN: u32 = libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32;
const KILL: u32 = libc::SECCOMP_RET_KILL_PROCESS;

/// Offsets in `struct seccomp_data`. All supported architectures are little-endian, so the low half of an argument
/// comes first.
const NUMBER: u32 = 0;
const ARCH: u32 = 4;
const FIRST_ARGUMENT: u32 = 16;

/// The seccomp filter of a process.
#[derive(Clone, Debug)]
pub(super) enum Filter {
    None,
    Default,
    Custom(Rc<Profile>),
}

impl Filter {
    /// Returns the filter that a spec requests. The spec must have been validated.
    pub(super) fn of(privileges: &Privileges) -> Self {
        match &privileges.seccomp_profile {
            _ if privileges.unfiltered => Self::None,
            None => Self::Default,
            Some(text) => {
                let profile = Profile::parse(text).expect("the daemon has validated the profile");
                profile.map_or(Self::None, |profile| Self::Custom(Rc::new(profile)))
            }
        }
    }

    /// Installs the filter for this process and its descendants. Requires no-new-privileges or `CAP_SYS_ADMIN`.
    pub(super) fn install(&self, capabilities: &[String]) -> io::Result<()> {
        match self {
            Self::None => Ok(()),
            Self::Default => install(program(capabilities), 0),
            Self::Custom(profile) => install(compile::program(profile, &Host::this(capabilities)), profile.flags()),
        }
    }

    /// Returns the filter as a `linux.seccomp` object for an OCI runtime spec.
    pub(super) fn oci_profile(&self, capabilities: &[String]) -> Option<Value> {
        match self {
            Self::None => None,
            Self::Default => Some(profile(capabilities)),
            Self::Custom(profile) => Some(profile.to_oci(&Host::this(capabilities))),
        }
    }
}

#[expect(unsafe_code, reason = "the filter is passed to the kernel as a pointer")]
fn install(mut program: Vec<sock_filter>, flags: libc::c_ulong) -> io::Result<()> {
    let length = program.len().try_into().map_err(io::Error::other)?;
    let header = libc::sock_fprog { len: length, filter: program.as_mut_ptr() };
    // SAFETY: The header points to a live program of the stated length, which the kernel copies and validates.
    match unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const header) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Returns the same rules as a `linux.seccomp` object for an OCI runtime spec.
fn profile(capabilities: &[String]) -> Value {
    let mut names: Vec<&str> = allowed(capabilities).collect();
    names.sort_unstable();
    let mut rules = vec![json!({ "names": names, "action": "SCMP_ACT_ALLOW" })];

    let argument = |value: u64, mask: Option<u64>| match mask {
        Some(mask) => json!([{ "index": 0, "value": mask, "valueTwo": value, "op": "SCMP_CMP_MASKED_EQ" }]),
        None => json!([{ "index": 0, "value": value, "op": "SCMP_CMP_EQ" }]),
    };
    if !may_create_namespaces(capabilities) {
        let args = argument(0, Some(u64::from(CLONE_NAMESPACES)));
        rules.push(json!({ "names": ["clone"], "action": "SCMP_ACT_ALLOW", "args": args }));
        rules.push(json!({ "names": ["clone3"], "action": "SCMP_ACT_ERRNO", "errnoRet": libc::ENOSYS }));
    }

    let not_vsock = json!([{ "index": 0, "value": libc::AF_VSOCK, "op": "SCMP_CMP_NE" }]);
    rules.push(json!({ "names": ["socket"], "action": "SCMP_ACT_ALLOW", "args": not_vsock }));
    for personality in PERSONALITIES {
        let args = argument(u64::from(personality), None);
        rules.push(json!({ "names": ["personality"], "action": "SCMP_ACT_ALLOW", "args": args }));
    }

    json!({
        "defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": libc::EPERM,
        "architectures": ARCHITECTURES.map(|architecture| architecture.name), "syscalls": rules,
    })
}

fn may_create_namespaces(capabilities: &[String]) -> bool {
    capabilities.iter().any(|name| name == "CAP_SYS_ADMIN")
}

/// Returns the names of the calls that are allowed with any arguments.
fn allowed(capabilities: &[String]) -> impl Iterator<Item = &'static str> {
    let granted = CAPABILITY_CALLS.iter().filter(|(name, _)| capabilities.iter().any(|held| held == name));
    ALLOWED.split_whitespace().chain(granted.flat_map(|(_, names)| names.split_whitespace()))
}

/// Looks up a call by the name that the kernel and profiles use. The `syscalls` crate has another name for one call.
#[cfg(any(target_arch = "aarch64", test))]
fn aarch64_number(name: &str) -> Option<u32> {
    let table: fn(&str) -> Option<u32> = numbers_of!(aarch64);
    table(if name == "newfstatat" { "fstatat" } else { name })
}

#[cfg(any(target_arch = "aarch64", test))]
fn arm_number(name: &str) -> Option<u32> {
    let table: fn(&str) -> Option<u32> = numbers_of!(arm);
    match name {
        "breakpoint" => Some(ARM_PRIVATE + 1),
        "cacheflush" => Some(ARM_PRIVATE + 2),
        "set_tls" => Some(ARM_PRIVATE + 5),
        "sync_file_range2" => table("arm_sync_file_range"),
        name => table(name),
    }
}

/// Builds the program, with one section per architecture. A call from any other architecture kills the process.
fn program(capabilities: &[String]) -> Vec<sock_filter> {
    let mut code = vec![load(ARCH)];
    for architecture in &ARCHITECTURES {
        let section = section(architecture, capabilities);
        // Conditional jumps have only 8-bit offsets, so an unconditional jump skips the section.
        code.extend([jump(JEQ, architecture.number, 1, 0), skip(section.len() as u32)]);
        code.extend(section);
    }
    code.push(ret(KILL));
    code
}

fn section(architecture: &Architecture, capabilities: &[String]) -> Vec<sock_filter> {
    let mut numbers: Vec<u32> = allowed(capabilities).filter_map(architecture.call).collect();
    numbers.sort_unstable();
    numbers.dedup();

    let mut code = vec![load(NUMBER)];
    for (first, last) in ranges(&numbers) {
        code.extend([jump(JGE, first, 0, 2), jump(JGT, last, 1, 0), ret(ALLOW)]);
    }

    // These calls need special handling. The filter cannot read the flags of `clone3`, so programs must use `clone`.
    let number = |name| (architecture.call)(name).unwrap_or(u32::MAX);
    code.extend([jump(JEQ, number("clone3"), 0, 1), ret(UNKNOWN)]);
    code.extend([jump(JEQ, number("clone"), 0, 4), load(FIRST_ARGUMENT)]);
    code.extend([jump(JSET, CLONE_NAMESPACES, 0, 1), ret(DENY), ret(ALLOW)]);

    code.extend([jump(JEQ, number("socket"), 0, 4), load(FIRST_ARGUMENT)]);
    code.extend([jump(JEQ, libc::AF_VSOCK as u32, 0, 1), ret(DENY), ret(ALLOW)]);

    let personalities = PERSONALITIES.len() as u8;
    code.extend([jump(JEQ, number("personality"), 0, personalities * 2 + 2), load(FIRST_ARGUMENT)]);
    code.extend(PERSONALITIES.iter().flat_map(|personality| [jump(JEQ, *personality, 0, 1), ret(ALLOW)]));
    code.push(ret(DENY));

    // Any remaining call is either newer than the allowlist or denied.
    let newest = numbers.iter().copied().rfind(|number| *number < ARM_PRIVATE).unwrap_or(0);
    code.extend([jump(JGT, newest, 0, 1), ret(UNKNOWN), ret(DENY)]);
    code
}

/// Merges sorted numbers into inclusive ranges.
fn ranges(numbers: &[u32]) -> Vec<(u32, u32)> {
    let mut ranges: Vec<(u32, u32)> = Vec::new();
    for number in numbers {
        match ranges.last_mut() {
            Some((_, last)) if *number <= *last + 1 => *last = *number,
            _ => ranges.push((*number, *number)),
        }
    }
    ranges
}

const JEQ: u32 = libc::BPF_JEQ;
const JGE: u32 = libc::BPF_JGE;
const JGT: u32 = libc::BPF_JGT;
const JSET: u32 = libc::BPF_JSET;

fn load(offset: u32) -> sock_filter {
    sock_filter { code: (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16, jt: 0, jf: 0, k: offset }
}

fn jump(test: u32, value: u32, if_true: u8, if_false: u8) -> sock_filter {
    sock_filter { code: (libc::BPF_JMP | test | libc::BPF_K) as u16, jt: if_true, jf: if_false, k: value }
}

/// Jumps unconditionally over the given number of instructions.
fn skip(instructions: u32) -> sock_filter {
    sock_filter { code: (libc::BPF_JMP | libc::BPF_JA) as u16, jt: 0, jf: 0, k: instructions }
}

fn ret(value: u32) -> sock_filter {
    sock_filter { code: (libc::BPF_RET | libc::BPF_K) as u16, jt: 0, jf: 0, k: value }
}

/// Calls that are allowed with any arguments, on the architectures that have them.
///
/// A 32-bit program can also create sockets with `socketcall`, whose arguments the filter cannot inspect.
const ALLOWED: &str = "\
    accept accept4 access adjtimex alarm arch_prctl arm_fadvise64_64 arm_sync_file_range bind breakpoint brk \
    cacheflush capget capset chdir chmod chown chown32 chroot clock_adjtime clock_adjtime64 clock_getres \
    clock_getres_time64 clock_gettime clock_gettime64 clock_nanosleep clock_nanosleep_time64 close close_range \
    connect copy_file_range creat dup dup2 dup3 epoll_create epoll_create1 epoll_ctl epoll_ctl_old epoll_pwait \
    epoll_pwait2 epoll_wait epoll_wait_old eventfd eventfd2 execve execveat exit exit_group faccessat faccessat2 \
    fadvise64 fadvise64_64 fallocate fanotify_mark fchdir fchmod fchmodat fchmodat2 fchown fchown32 fchownat fcntl \
    fcntl64 fdatasync fgetxattr flistxattr flock fork fremovexattr fsetxattr fstat fstat64 fstatat64 fstatfs \
    fstatfs64 fsync ftruncate ftruncate64 futex futex_time64 futex_waitv futimesat get_robust_list get_thread_area \
    getcpu getcwd getdents getdents64 getegid getegid32 geteuid geteuid32 getgid getgid32 getgroups getgroups32 \
    getitimer getpeername getpgid getpgrp getpid getppid getpriority getrandom getresgid getresgid32 getresuid \
    getresuid32 getrlimit getrusage getsid getsockname getsockopt gettid gettimeofday getuid getuid32 getxattr \
    inotify_add_watch inotify_init inotify_init1 inotify_rm_watch io_cancel io_destroy io_getevents io_pgetevents \
    io_pgetevents_time64 io_setup io_submit ioctl ioprio_get ioprio_set ipc kill landlock_add_rule \
    landlock_create_ruleset landlock_restrict_self lchown lchown32 lgetxattr link linkat listen listxattr llistxattr \
    _llseek lremovexattr lseek lsetxattr lstat lstat64 madvise membarrier memfd_create memfd_secret mincore mkdir \
    mkdirat mknod mknodat mlock mlock2 mlockall mmap mmap2 modify_ldt mprotect mq_getsetattr mq_notify mq_open \
    mq_timedreceive mq_timedreceive_time64 mq_timedsend mq_timedsend_time64 mq_unlink mremap msgctl msgget msgrcv \
    msgsnd msync munlock munlockall munmap name_to_handle_at nanosleep newfstatat _newselect open openat openat2 \
    pause pidfd_open pidfd_send_signal pipe pipe2 pkey_alloc pkey_free pkey_mprotect poll ppoll ppoll_time64 prctl \
    pread64 preadv preadv2 prlimit64 process_mrelease process_vm_readv process_vm_writev pselect6 pselect6_time64 \
    ptrace pwrite64 pwritev pwritev2 read readahead readlink readlinkat readv recv recvfrom recvmmsg recvmmsg_time64 \
    recvmsg remap_file_pages removexattr rename renameat renameat2 restart_syscall rmdir rseq rt_sigaction \
    rt_sigpending rt_sigprocmask rt_sigqueueinfo rt_sigreturn rt_sigsuspend rt_sigtimedwait rt_sigtimedwait_time64 \
    rt_tgsigqueueinfo sched_get_priority_max sched_get_priority_min sched_getaffinity sched_getattr sched_getparam \
    sched_getscheduler sched_rr_get_interval sched_rr_get_interval_time64 sched_setaffinity sched_setattr \
    sched_setparam sched_setscheduler sched_yield seccomp select semctl semget semop semtimedop semtimedop_time64 \
    send sendfile sendfile64 sendmmsg sendmsg sendto set_robust_list set_thread_area set_tid_address set_tls \
    setfsgid setfsgid32 setfsuid setfsuid32 setgid setgid32 setgroups setgroups32 setitimer setpgid setpriority \
    setregid setregid32 setresgid setresgid32 setresuid setresuid32 setreuid setreuid32 setrlimit setsid setsockopt \
    setuid setuid32 setxattr shmat shmctl shmdt shmget shutdown sigaltstack signalfd signalfd4 sigprocmask sigreturn \
    socketcall socketpair splice stat stat64 statfs statfs64 statx symlink symlinkat sync sync_file_range \
    sync_file_range2 syncfs sysinfo tee tgkill time timer_create timer_delete timer_getoverrun timer_gettime \
    timer_gettime64 timer_settime timer_settime64 timerfd_create timerfd_gettime timerfd_gettime64 timerfd_settime \
    timerfd_settime64 times tkill truncate truncate64 ugetrlimit umask uname unlink unlinkat utime utimensat \
    utimensat_time64 utimes vfork vmsplice wait4 waitid waitpid write writev";

/// Calls that a capability allows, as in Docker's profile.
const CAPABILITY_CALLS: &[(&str, &str)] = &[
    (
        "CAP_SYS_ADMIN",
        "bpf clone clone3 fanotify_init fsconfig fsmount fsopen fspick mount mount_setattr move_mount open_tree \
         perf_event_open pivot_root quotactl quotactl_fd setdomainname sethostname setns syslog umount umount2 \
         unshare",
    ),
    ("CAP_BPF", "bpf"),
    ("CAP_DAC_READ_SEARCH", "open_by_handle_at"),
    ("CAP_PERFMON", "perf_event_open"),
    ("CAP_SYS_BOOT", "reboot"),
    ("CAP_SYS_MODULE", "delete_module finit_module init_module"),
    ("CAP_SYS_NICE", "get_mempolicy mbind set_mempolicy set_mempolicy_home_node"),
    ("CAP_SYS_PACCT", "acct"),
    ("CAP_SYS_PTRACE", "kcmp pidfd_getfd process_madvise"),
    ("CAP_SYS_TIME", "clock_settime clock_settime64 settimeofday stime"),
    ("CAP_SYS_TTY_CONFIG", "vhangup"),
    ("CAP_SYSLOG", "syslog"),
];

#[cfg(test)]
mod tests {
    use super::*;

    const NATIVE: &Architecture = &ARCHITECTURES[0];
    const COMPATIBLE: &Architecture = &ARCHITECTURES[1];

    /// Evaluates the default filter for one system call, as the kernel would.
    fn decide(architecture: &Architecture, call: &str, argument: u32) -> u32 {
        run(&program(&[]), architecture.number, (architecture.call)(call).unwrap(), argument)
    }

    fn run(program: &[sock_filter], arch: u32, number: u32, argument: u32) -> u32 {
        interpreter::run(program, arch, number, &[argument.into()])
    }

    #[test]
    fn filter_matches_the_allowlist() {
        let program = program(&[]);
        for architecture in &ARCHITECTURES {
            let numbers =
                |names: &[&str]| -> Vec<u32> { names.iter().copied().filter_map(architecture.call).collect() };
            let listed = numbers(&allowed(&[]).collect::<Vec<_>>());
            assert!(listed.len() > 200, "{}: {}", architecture.name, listed.len());

            let special = numbers(&["clone", "clone3", "socket", "personality"]);
            for number in (0..600).filter(|number| !special.contains(number)) {
                let is_allowed = run(&program, architecture.number, number, 0) == ALLOW;
                assert_eq!(is_allowed, listed.contains(&number), "{}: call {number}", architecture.name);
            }
        }
        assert!(program.len() < 4096);
    }

    #[test]
    fn all_listed_names_are_system_calls() {
        let all: Vec<String> = CAPABILITY_CALLS.iter().map(|(name, _)| (*name).to_owned()).collect();
        for name in allowed(&all) {
            assert!(X86.iter().chain(&ARM).any(|architecture| (architecture.call)(name).is_some()), "{name}");
        }
    }

    #[test]
    fn stat_is_allowed_on_every_architecture() {
        // The kernel's numbers of `newfstatat`, or of `fstatat64` on 32-bit architectures.
        for (architecture, number) in X86.iter().chain(&ARM).zip([262, 300, 79, 327]) {
            let decision = run(&section(architecture, &[]), architecture.number, number, 0);
            assert_eq!(decision, ALLOW, "{}", architecture.name);
        }
    }

    /// Finds a call that is denied only because the tables have different names for it.
    #[test]
    fn aarch64_denies_only_calls_that_x86_denies() {
        let filter = section(&ARM[0], &[]);
        for call in syscalls::aarch64::Sysno::iter() {
            if run(&filter, ARM[0].number, call.id().cast_unsigned(), 0) != ALLOW {
                let is_denied = X86.iter().any(|other| {
                    (other.call)(call.name())
                        .is_some_and(|number| run(&section(other, &[]), other.number, number, 0) != ALLOW)
                });
                assert!(is_denied, "{}", call.name());
            }
        }
    }

    #[test]
    fn dangerous_calls_are_denied() {
        let dangerous = "mount umount2 unshare setns bpf kexec_load reboot keyctl add_key init_module \
            perf_event_open userfaultfd io_uring_setup open_by_handle_at pivot_root";
        // The other calls that Docker's manual lists as blocked, where that is still true on current kernels.
        let blocked_by_docker = "acct clock_settime create_module delete_module finit_module get_kernel_syms \
            get_mempolicy io_uring_enter io_uring_register ioperm iopl kcmp kexec_file_load lookup_dcookie mbind \
            move_pages nfsservctl query_module quotactl request_key set_mempolicy settimeofday stime swapon swapoff \
            sysfs _sysctl umount uselib ustat vm86 vm86old";

        for architecture in [NATIVE, COMPATIBLE] {
            let available = blocked_by_docker.split(' ').filter(|call| (architecture.call)(call).is_some());
            for call in dangerous.split(' ').chain(available) {
                assert_eq!(decide(architecture, call, 0), DENY, "{}: {call}", architecture.name);
            }

            assert_eq!(decide(architecture, "clone", libc::SIGCHLD as u32), ALLOW);
            assert_eq!(decide(architecture, "clone", libc::CLONE_NEWUSER as u32), DENY);
            assert_eq!(decide(architecture, "clone3", 0), UNKNOWN);
            assert_eq!(decide(architecture, "socket", libc::AF_INET as u32), ALLOW);
            assert_eq!(decide(architecture, "socket", libc::AF_VSOCK as u32), DENY);
            assert_eq!(decide(architecture, "personality", 0), ALLOW);
            assert_eq!(decide(architecture, "personality", 0x0004_0000), DENY);
            assert_eq!(run(&program(&[]), architecture.number, 1000, 0), UNKNOWN);
        }

        let read = (NATIVE.call)("read").unwrap();
        // This bit selects the x32 ABI on x86_64, which most kernels do not enable.
        assert_eq!(run(&program(&[]), NATIVE.number, 0x4000_0000 | read, 0), UNKNOWN);
        assert_eq!(run(&program(&[]), 0xC000_0016, read, 0), KILL, "another architecture");
    }

    #[test]
    fn capabilities_allow_more_calls() {
        let admin = program(&["CAP_SYS_ADMIN".to_owned()]);
        let decide = |call, argument| run(&admin, NATIVE.number, (NATIVE.call)(call).unwrap(), argument);
        for call in ["mount", "clone3", "setns"] {
            assert_eq!(decide(call, 0), ALLOW, "{call}");
        }
        assert_eq!(decide("clone", libc::CLONE_NEWUSER as u32), ALLOW);
        assert_eq!(decide("kexec_load", 0), DENY);
    }

    #[test]
    fn oci_profile_lists_allowed_calls() {
        let profile = profile(&[]);
        let names = profile["syscalls"][0]["names"].as_array().unwrap();
        assert!(names.len() > 200 && names.contains(&json!("openat")) && !names.contains(&json!("mount")));
        assert_eq!(profile["architectures"].as_array().unwrap().len(), 2);
    }
}
