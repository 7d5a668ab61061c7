//! Rewrites the command line of this process, so that `ps` shows which container a forked shim belongs to.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::{env, fs, io, ptr};

/// The index of `arg_start` among the fields of `/proc/self/stat` that follow the name. `arg_end` comes next.
const ARG_START: usize = 45;

/// The memory from which the kernel reads `/proc/self/cmdline`. It cannot grow.
pub(super) struct CommandLine {
    address: usize,
    length: usize,
    program: Vec<u8>,
}

impl CommandLine {
    pub(super) fn locate() -> io::Result<Self> {
        let stat = fs::read("/proc/self/stat")?;
        let stat = String::from_utf8_lossy(&stat);
        let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
        let mut addresses = fields.skip(ARG_START).map_while(|field| field.parse::<usize>().ok());
        let length: usize = env::args_os().map(|word| word.len() + 1).sum();

        match (addresses.next(), addresses.next()) {
            (Some(address), Some(end)) if length > 0 && end.checked_sub(address) == Some(length) => {
                let program = env::args_os().next().unwrap_or_default().as_bytes().to_vec();
                Ok(Self { address, length, program })
            }
            _ => Err(io::Error::other("/proc/self/stat does not locate the command line")),
        }
    }

    /// Replaces the arguments after `shim`, and cuts off what does not fit. The process must have a single thread, and
    /// [`env::args_os`] is meaningless afterwards.
    #[expect(unsafe_code, reason = "the only alternative, PR_SET_MM, needs a kernel option or a capability")]
    pub(super) fn set(&self, arguments: &[&OsStr]) {
        let mut bytes = self.program.clone();
        bytes.extend_from_slice(b"\0shim");
        for argument in arguments {
            bytes.push(0);
            bytes.extend_from_slice(argument.as_bytes());
        }

        // Unless the last byte is NUL, the kernel shows only the first word.
        bytes.truncate(self.length - 1);
        bytes.resize(self.length, 0);

        // SAFETY: The kernel put the arguments at this address of the stack, and nothing holds a reference to them.
        unsafe {
            ptr::copy_nonoverlapping(bytes.as_ptr(), ptr::with_exposed_provenance_mut(self.address), self.length)
        };
    }
}
