//! Parses the mount options of a tmpfs.

use shoal_api::units::parse_memory;

use super::point::{MountPoint, Source, Tmpfs};

/// The options without a value that are passed to the runtime.
const FLAGS: [&str; 17] = [
    "exec",
    "noexec",
    "suid",
    "nosuid",
    "dev",
    "nodev",
    "sync",
    "async",
    "dirsync",
    "atime",
    "noatime",
    "diratime",
    "nodiratime",
    "relatime",
    "norelatime",
    "strictatime",
    "nostrictatime",
];
const MODE_MAX: u32 = 0o7777;
const OPTIONS_BYTES_MAX: usize = 1_024;

/// Returns a tmpfs mount with comma-separated options. If an option is repeated, its last value applies.
pub(super) fn parse(target: String, options: &str, is_listed: bool) -> Result<MountPoint, String> {
    if options.len() > OPTIONS_BYTES_MAX {
        return Err(format!("the tmpfs options are longer than {OPTIONS_BYTES_MAX} bytes"));
    }

    let mut tmpfs = Tmpfs { is_listed, ..Tmpfs::default() };
    let mut is_read_only = false;
    for option in options.split(',') {
        match option {
            "" | "defaults" | "private" | "rprivate" => {}
            "ro" | "rw" => is_read_only = option == "ro",
            _ if FLAGS.contains(&option) => tmpfs.options.push(option.to_owned()),
            _ => set(&mut tmpfs, option).ok_or_else(|| format!("invalid tmpfs option {option:?}"))?,
        }
    }
    Ok(MountPoint { target, is_read_only, mode: String::new(), source: Source::Tmpfs(tmpfs) })
}

/// Applies an option of the form `KEY=VALUE`. Returns `None` if it is invalid.
fn set(tmpfs: &mut Tmpfs, option: &str) -> Option<()> {
    let (key, value) = option.split_once('=')?;
    let amount = || u64::try_from(parse_memory(value).ok()?).ok();
    tmpfs.options.retain(|earlier| earlier.split('=').next() != Some(key));

    match key {
        "mode" => tmpfs.mode = Some(u32::from_str_radix(value, 8).ok().filter(|mode| *mode <= MODE_MAX)?),
        // The kernel interprets a percentage of the host's memory, and takes 0 to mean no limit.
        "size" if amount() == Some(0) || value.strip_suffix('%').is_some_and(|part| part.parse::<u16>().is_ok()) => {
            tmpfs.bytes_max = None;
            tmpfs.options.push(option.to_owned());
        }
        "size" => tmpfs.bytes_max = Some(amount()?),
        "uid" | "gid" => tmpfs.options.push(format!("{key}={}", value.parse::<u32>().ok()?)),
        "nr_inodes" | "nr_blocks" => tmpfs.options.push(format!("{key}={}", amount()?)),
        _ => return None,
    }
    Some(())
}
