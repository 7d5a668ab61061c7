//! Tests containers on kernels older than 5.12, such as Debian 11's, which lack mount_setattr(2).

use std::process::ExitCode;

use libc::{sock_filter, sock_fprog};
use libtest_mimic::Arguments;

use super::Case;
use super::lab::Lab;

pub(crate) const CASES: &[Case] = cases![mounts_work_without_mount_setattr];

/// The tests that depend on mounts.
const AFFECTED: [&str; 10] = [
    "command_is_pid_1_in_its_own_namespaces",
    "container_sees_its_own_cgroups",
    "privileges_are_dropped",
    "read_only_root_rejects_writes",
    "binds_and_tmpfs_are_mounted",
    "rslave_bind_sees_later_host_mounts",
    "mount_cannot_escape_through_a_symlink",
    "host_devices_are_usable",
    "hook_sees_the_mounts",
    "container_gets_a_terminal",
];

fn mounts_work_without_mount_setattr(_: &Lab) {
    super::isolation::run_in_subprocess("--with-old-kernel");
}

/// Entry point for `--with-old-kernel`. Runs the affected tests with the newer system calls disabled.
pub(crate) fn without_mount_setattr() -> ExitCode {
    disable_calls_from(libc::SYS_mount_setattr);

    let cases = [super::isolation::CASES, super::features::CASES].concat();
    let cases: Vec<Case> = cases.into_iter().filter(|case| AFFECTED.contains(&case.name)).collect();
    assert_eq!(cases.len(), AFFECTED.len());

    super::run(Arguments { include_ignored: true, ..Arguments::default() }, &cases)
}

/// Makes all system calls from `number` upwards fail with `ENOSYS`, in this process and its children.
#[expect(unsafe_code, reason = "the filter is passed to the kernel as a pointer")]
fn disable_calls_from(number: libc::c_long) {
    let step = |code: u32, jt, jf, k| sock_filter { code: code as u16, jt, jf, k };
    let mut program = [
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K, 0, 1, u32::try_from(number).unwrap()),
        step(libc::BPF_RET | libc::BPF_K, 0, 0, libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32),
        step(libc::BPF_RET | libc::BPF_K, 0, 0, libc::SECCOMP_RET_ALLOW),
    ];

    let header = sock_fprog { len: 4, filter: program.as_mut_ptr() };
    // SAFETY: The header points to a live program of the stated length, which the kernel copies and validates.
    let installed = unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const header, 0, 0) };
    assert_eq!(installed, 0, "{}", std::io::Error::last_os_error());
}
