//! Selects the variables of a target that restic gets. A file from an earlier script can have many others.

/// The prefixes of restic's own variables that only tune it, or give it access to the storage.
const HARMLESS: [&str; 9] = [
    "RESTIC_AWS_",
    "RESTIC_CACERT",
    "RESTIC_COMPRESSION",
    "RESTIC_FEATURES",
    "RESTIC_HTTP_USER_AGENT",
    "RESTIC_PACK_SIZE",
    "RESTIC_READ_CONCURRENCY",
    "RESTIC_REST_",
    "RESTIC_TLS_CLIENT_CERT",
];

/// The prefixes of rclone's variables that hide files or skip writes. Each option of each backend is a variable too.
const RCLONE_FILTERS: [&str; 10] = [
    "RCLONE_DRY_RUN",
    "RCLONE_EXCLUDE",
    "RCLONE_FILES_FROM",
    "RCLONE_FILTER",
    "RCLONE_INCLUDE",
    "RCLONE_MAX_AGE",
    "RCLONE_MAX_DEPTH",
    "RCLONE_MAX_SIZE",
    "RCLONE_MIN_AGE",
    "RCLONE_MIN_SIZE",
];

/// Returns `false` for a variable that could filter the snapshots, redirect a command or change its output.
pub(super) fn is_passed(name: &str) -> bool {
    if name.starts_with("RESTIC_") {
        HARMLESS.iter().any(|prefix| name.starts_with(prefix))
    } else {
        !RCLONE_FILTERS.iter().any(|prefix| name.starts_with(prefix))
    }
}
