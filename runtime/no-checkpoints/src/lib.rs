//! Leaves checkpoints out of libcontainer, which has no feature for that.
//!
//! Input: libcontainer's calls. Output: a refusal. Shoal never asks for a checkpoint, and the client of CRIU brings
//! protobuf and its compiler into the build. If a later libcontainer calls more than this, it does not compile.

use std::io;

/// A client of CRIU. There is none.
#[derive(Debug)]
pub enum Criu {}

/// What a checkpoint does with cgroups.
#[derive(Clone, Debug)]
pub struct CgMode;

macro_rules! never_called {
    ($($name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {$(
        #[doc(hidden)]
        pub fn $name(&mut self $(, _: $argument)*) $(-> $result)? {
            match *self {}
        }
    )*};
}

impl Criu {
    /// Refuses.
    pub fn new() -> io::Result<Self> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "shoal is built without checkpoints"))
    }

    never_called! {
        add_external(String);
        cgroups_mode(CgMode);
        dump() -> io::Result<()>;
        get_criu_version() -> io::Result<u32>;
        set_ext_unix_sk(bool);
        set_external_mount(String, String);
        set_file_locks(bool);
        set_images_dir_fd(i32);
        set_leave_running(bool);
        set_link_remap(bool);
        set_log_file(String);
        set_log_level(i32);
        set_manage_cgroups(bool);
        set_orphan_pts_master(bool);
        set_pid(i32);
        set_root(String);
        set_shell_job(bool);
        set_tcp_established(bool);
        set_work_dir_fd(i32);
    }
}

#[doc(hidden)]
pub fn criu_ns_to_key(namespace: &str) -> &str {
    namespace
}
