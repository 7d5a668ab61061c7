//! Bounds on everything that comes from outside, and their relations, checked when the crate is compiled.

use core::time::Duration;

use crate::address::TASK_HOSTS_COUNT;

/// Longest message between nodes, in bytes. Answers of anti-entropy are split to fit.
pub const MESSAGE_BYTES_MAX: usize = 256 * 1024;
/// Longest encoded value of one intent entry, in bytes.
pub const VALUE_BYTES_MAX: usize = 64 * 1024;
/// Longest durable record, in bytes.
pub const RECORD_BYTES_MAX: usize = 512 * 1024;
/// Concurrent versions of one entry; beyond that those with the oldest stamps are dropped.
pub const VERSIONS_MAX: usize = 16;
/// How long tombstones are kept by default: three days, so that a node may be off for a weekend and then need no
/// repair.
pub const TOMBSTONE_HORIZON: Duration = Duration::from_secs(3 * 24 * 3_600);
/// Replicas that one service may have.
pub const REPLICAS_MAX: u32 = 100_000;
/// Services in one shoal.
pub const SERVICES_MAX: usize = 10_000;
/// Nodes in one shoal.
pub const NODES_MAX: usize = 10_000;
/// Bytes of a service or node name: one DNS label.
pub const NAME_BYTES_MAX: usize = 63;
/// Tasks that one node may report, finished ones included.
pub const TASKS_PER_NODE_MAX: usize = 2_000;
/// Tasks that the plan gives one node, a few less than it has addresses: a task that comes from elsewhere, or replaces
/// another start-first, needs one while its predecessor still has its own.
pub const PLACED_PER_NODE_MAX: usize = 250;
/// Slots for which one node may report attempts.
pub const ATTEMPTS_PER_NODE_MAX: usize = TASKS_PER_NODE_MAX;
/// Restarts within the window of a restart policy that one node reports.
pub const ATTEMPTS_COUNTED_MAX: usize = 256;
/// Slots that one plan places; those beyond, of the services with the greatest ids, wait.
pub const SLOTS_MAX: usize = 4_000_000;
/// Constraints, preferences or platforms of one service.
pub const CONSTRAINTS_MAX: usize = 64;
/// Mounts, hosts, capabilities, sysctls and the like of one service, of each.
pub const CONTAINER_OPTIONS_MAX: usize = 64;
/// Bytes of the name of a volume.
pub const VOLUME_NAME_BYTES_MAX: usize = 128;
/// Bytes of the name of a network, secret or config.
pub const OBJECT_NAME_BYTES_MAX: usize = 128;

/// Networks, secrets and configs in one shoal, of each.
pub const OBJECTS_MAX: usize = 10_000;

/// Volumes that were created with options. They are read anew for each view.
pub const SHARES_MAX: usize = 1_000;

/// Bytes of one secret, as in Docker.
pub const SECRET_BYTES_MAX: usize = 500 * 1024;

/// Bytes of one config, as in Docker.
pub const CONFIG_BYTES_MAX: usize = 1_000 * 1024;

/// Bytes that encryption may add.
pub const ENCRYPTION_BYTES_MAX: usize = 256;

/// Encrypted bytes of a secret or config in one entry.
pub const PART_BYTES_MAX: usize = VALUE_BYTES_MAX - 4 * 1024;

/// Bytes that all secrets and configs may take together: half of what intent may.
pub const ALL_DATA_BYTES_MAX: usize = INTENT_BYTES_MAX / 2;

/// Bytes of all labels of one network, secret or config.
pub const LABELS_BYTES_MAX: usize = VALUE_BYTES_MAX / 2;
/// Bytes of the verbatim fields of a network, beside its labels, or of the shoal.
pub const VERBATIM_BYTES_MAX: usize = VALUE_BYTES_MAX / 4;

/// Networks, aliases on one network, ports, secrets and configs of one service, of each.
pub const ATTACHMENTS_MAX: usize = 64;

/// Labels that operators may write on one node.
pub const LABELS_MAX: usize = 64;
/// Bytes of one label of a node, name and value together.
pub const LABEL_BYTES_MAX: usize = 256;
/// Bytes of all labels that a node is started with: every member keeps them of every other.
pub const ENGINE_LABELS_BYTES_MAX: usize = 512;
/// Bytes of one constraint or placement preference.
pub const CONSTRAINT_BYTES_MAX: usize = 512;
/// Finished tasks kept per slot for `service ps`, as Docker's `TaskHistoryRetentionLimit`.
pub const TASK_HISTORY_PER_SLOT: usize = 4;
/// How long a member is down before others start its fenced tasks, besides their grace period. The member stops them
/// itself once it has lost the majority or, if its daemon is gone, their shims do so after 20 s; the other 15 s allow
/// for its noticing later than others.
pub const FENCE: Duration = Duration::from_secs(35);
/// Earlier revisions that a service keeps, to show and to roll back to.
pub const HISTORY_MAX: usize = 10;
/// Failed slots of one rollout that one node may report; more make no difference.
pub const FAILED_SLOTS_MAX: usize = 256;
/// Images that one node may report.
pub const IMAGES_PER_NODE_MAX: usize = 1_000;
/// Bytes of the name of an image in a report, such as `web:latest@sha256:…`.
pub const IMAGE_BYTES_MAX: usize = 512;
/// Bytes of an error text in a report; longer ones are cut.
pub const ERROR_BYTES_MAX: usize = 512;
/// Actors that the context of one version may name; a writer that has seen more leaves out the oldest.
pub const CONTEXT_ACTORS_MAX: usize = 1_024;
/// Writes of one actor that may be pending until those before them arrive.
pub const PENDING_DOTS_MAX: usize = 256;
/// Hashes of writes in one act of the charter. A manager that has made more managers than that cannot be revoked.
pub const MARKS_MAX: usize = 3_900;
/// Tokens with bounds that have not run out of time.
pub const TOKENS_MAX: usize = 1_000;
/// Bytes of the name of an intent key.
pub const KEY_BYTES_MAX: usize = 255;
/// Bytes that all intent entries may take together.
pub const INTENT_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Bytes of the key and value of one report item of a kind that is not known here.
pub const ITEM_BYTES_MAX: usize = 4 * 1024;
/// Tasks whose usage one node reports: as many as fit into an item.
pub const USAGES_PER_NODE_MAX: usize = 150;
/// Items of one node's report, withdrawn ones included.
pub const ITEMS_PER_NODE_MAX: usize = 2 * (TASKS_PER_NODE_MAX + ATTEMPTS_PER_NODE_MAX + IMAGES_PER_NODE_MAX);
/// Bytes of entries and items in one message between nodes: what is left beside the longest single one.
pub const BATCH_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 4;
/// Random members that a change is pushed to. Serf's and memberlist's default.
pub const FANOUT: usize = 3;
/// Members that compare at once with one that came up, on average. If all did, a thousand that start together would
/// make a million comparisons. With eight, none does with a probability of e⁻⁸, and then its own rounds remain.
pub const SYNC_AT_ONCE: usize = 8;
/// By how much one claim of a peer may raise a counter of this node, so that no claim uses it up.
pub const CLAIM_JUMP_MAX: u64 = 1 << 32;
/// By how many milliseconds another node's wall clock may be ahead of this one's before operators are warned.
pub const SKEW_MAX_MS: u64 = 60_000;

const _: () = assert!(
    VALUE_BYTES_MAX + CONTEXT_ACTORS_MAX * 64 + KEY_BYTES_MAX + 1_024 < MESSAGE_BYTES_MAX,
    "the longest version fits into one message"
);
const _: () = assert!(PLACED_PER_NODE_MAX < TASK_HOSTS_COUNT, "a node that is full has an address for a successor");
const _: () = assert!(BATCH_BYTES_MAX * 2 + VALUE_BYTES_MAX < MESSAGE_BYTES_MAX, "a message holds what `Known` tells");
const _: () = assert!(ITEM_BYTES_MAX > 2 * ERROR_BYTES_MAX && ITEM_BYTES_MAX > IMAGE_BYTES_MAX, "an item holds a task");
const _: () = assert!(ITEM_BYTES_MAX > 12 * ATTEMPTS_COUNTED_MAX, "an item holds the attempts of a slot");
const _: () = assert!(ITEM_BYTES_MAX > 26 * USAGES_PER_NODE_MAX + 1, "an item holds what tasks use");
const _: () = assert!(VALUE_BYTES_MAX * 2 < MESSAGE_BYTES_MAX, "a message carries at least one entry");
const _: () = assert!(MESSAGE_BYTES_MAX <= RECORD_BYTES_MAX, "what was received can be made durable");
