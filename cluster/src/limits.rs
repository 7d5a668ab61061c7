//! The limits on all external input. The relations between the limits are checked at compile time.

use core::time::Duration;

use crate::address::TASK_HOSTS_COUNT;

/// The maximum size of a message between nodes. Anti-entropy responses are split to fit.
pub const MESSAGE_BYTES_MAX: usize = 256 * 1024;
/// The maximum size of the encoded value of one intent entry.
pub const VALUE_BYTES_MAX: usize = 64 * 1024;
/// The maximum size of a persisted record.
pub const RECORD_BYTES_MAX: usize = 512 * 1024;
/// The maximum number of concurrent versions of one key. Beyond that, the oldest versions are dropped.
pub const VERSIONS_MAX: usize = 16;
/// The default time for which tombstones are kept. Three days let a node be off for a weekend without needing a
/// repair.
pub const TOMBSTONE_HORIZON: Duration = Duration::from_hours(3 * 24);
/// The maximum number of replicas of one service.
pub const REPLICAS_MAX: u32 = 100_000;
/// The maximum number of services in a cluster.
pub const SERVICES_MAX: usize = 10_000;
/// The maximum number of nodes in a cluster.
pub const NODES_MAX: usize = 10_000;
/// The maximum length of a service or node name, which must be one DNS label.
pub const NAME_BYTES_MAX: usize = 63;
/// The maximum number of tasks in one node's report, including finished tasks.
pub const TASKS_PER_NODE_MAX: usize = 2_000;
/// The maximum number of tasks that the plan assigns to one node.
///
/// This is slightly below the number of addresses, because a task that moves in or replaces another start-first needs
/// an address while its predecessor still has one.
pub const PLACED_PER_NODE_MAX: usize = 250;
/// The maximum number of slots for which one node reports a restart history.
pub const ATTEMPTS_PER_NODE_MAX: usize = TASKS_PER_NODE_MAX;

/// Services of which one node reports a snapshot during a recovery.
pub const SNAPSHOTS_PER_NODE_MAX: usize = 512;
/// The maximum number of restarts within the window of a restart policy that a node reports.
pub const ATTEMPTS_COUNTED_MAX: usize = 256;
/// The maximum number of slots in a plan. Further slots, from the services with the highest ids, stay pending.
pub const SLOTS_MAX: usize = 4_000_000;
/// The maximum number of constraints, of preferences and of platforms in one service.
pub const CONSTRAINTS_MAX: usize = 64;
/// The maximum length of each list of container options, such as mounts, hosts, capabilities and sysctls.
pub const CONTAINER_OPTIONS_MAX: usize = 64;
/// The maximum length of a volume name.
pub const VOLUME_NAME_BYTES_MAX: usize = 128;
/// The maximum length of the name of a network, secret or config.
pub const OBJECT_NAME_BYTES_MAX: usize = 128;
/// The maximum number of networks, of secrets and of configs in a cluster.
pub const OBJECTS_MAX: usize = 10_000;
/// The maximum number of volumes that are created with driver options. They are decoded again for each view.
pub const SHARES_MAX: usize = 1_000;
/// The maximum number of image tags that the cluster records. Beyond that, the oldest records are removed.
pub const IMAGE_TAGS_MAX: usize = 2_000;
/// The maximum number of locations that store backups.
pub const BACKUP_TARGETS_MAX: usize = 16;
/// The maximum number of backup schedules.
pub const BACKUP_SCHEDULES_MAX: usize = 500;
/// The maximum number of webhooks that receive alerts.
pub const RECEIVERS_MAX: usize = 16;
/// The maximum number of browsers that are signed in to the dashboard.
pub const LOGINS_MAX: usize = 256;
/// The maximum number of named SSH keys and dashboard users.
pub const GRANTS_MAX: usize = 256;
/// The maximum length of a user's name in the history of a service.
pub const USER_BYTES_MAX: usize = 96;
/// The maximum length of a volume driver's name.
pub const DRIVER_NAME_BYTES_MAX: usize = 64;
/// The maximum number of plugins that one node watches and reports.
pub const PLUGINS_MAX: usize = 16;
/// The maximum length of the reported reason why a plugin cannot be used.
pub const PLUGIN_ERROR_BYTES_MAX: usize = 180;
/// The maximum size of a secret, as in Docker.
pub const SECRET_BYTES_MAX: usize = 500 * 1024;
/// The maximum size of a config, as in Docker.
pub const CONFIG_BYTES_MAX: usize = 1_000 * 1024;
/// The maximum overhead of encryption.
pub const ENCRYPTION_BYTES_MAX: usize = 256;
/// The maximum size of the part of an encrypted secret or config that one entry holds.
pub const PART_BYTES_MAX: usize = VALUE_BYTES_MAX - 4 * 1024;
/// The maximum total size of all secrets and configs.
pub const ALL_DATA_BYTES_MAX: usize = INTENT_BYTES_MAX / 2;
/// The maximum total size of the labels of one network, secret or config.
pub const LABELS_BYTES_MAX: usize = VALUE_BYTES_MAX / 2;
/// The maximum size of the verbatim fields of a network (excluding its labels) or of the cluster settings.
pub const VERBATIM_BYTES_MAX: usize = VALUE_BYTES_MAX / 4;
/// The maximum number of networks, of aliases per network, and of secrets and configs in one service.
pub const ATTACHMENTS_MAX: usize = 64;
/// The maximum number of published ports of one service. This many fit into one API request.
pub const PORTS_MAX: usize = 20_000;
/// The maximum number of published ports before format 15. Further ports are stored as ranges.
pub const BASE_PORTS_MAX: usize = 64;
/// The maximum number of labels that operators can set on one node.
pub const LABELS_MAX: usize = 64;
/// The maximum combined length of the name and value of one node label.
pub const LABEL_BYTES_MAX: usize = 256;
/// The maximum total size of the labels that a node is started with. Every member stores them for every node.
pub const ENGINE_LABELS_BYTES_MAX: usize = 512;
/// The maximum length of one constraint or placement preference.
pub const CONSTRAINT_BYTES_MAX: usize = 512;
/// The highest `--task-history-limit` that has an effect.
pub const TASK_HISTORY_LIMIT_MAX: usize = 100;
/// The default and minimum number of finished tasks that a node reports per slot. Placement and rollouts rely on them.
pub const TASK_HISTORY_PER_SLOT: usize = 4;
/// How long a member must be down before other nodes start its fenced tasks, in addition to the stop grace period.
///
/// The member stops these tasks itself when it loses the majority. If its daemon has died, their shims stop them after
/// 20 s. The other 15 s allow for the member noticing the partition later than the other nodes.
pub const FENCE: Duration = Duration::from_secs(35);
/// The number of earlier versions that a service keeps for its history and for rollbacks.
pub const HISTORY_MAX: usize = 10;
/// The number of deployments of a stack that can be undone.
pub const DEPLOYMENTS_MAX: usize = 5;
/// The number of deployments that the history of a stack lists.
pub const RELEASES_MAX: usize = 20;
/// The number of versions of a secret or config that an update keeps although nothing refers to them.
pub const UNUSED_CONTENTS_MAX: usize = 5;
/// The maximum number of failed slots that one node reports for a rollout. More would not change the verdict.
pub const FAILED_SLOTS_MAX: usize = 256;
/// The maximum number of revisions that one node reports as unable to start.
pub const START_FAILURES_PER_NODE_MAX: usize = 1_000;
/// The maximum number of images in one node's report.
pub const IMAGES_PER_NODE_MAX: usize = 1_000;
/// The maximum length of an image name in a report, such as `web:latest@sha256:…`.
pub const IMAGE_BYTES_MAX: usize = 512;
/// The maximum length of an error message in a report. Longer messages are truncated.
pub const ERROR_BYTES_MAX: usize = 512;
/// The maximum number of actors in the context of one version. A writer that has seen more omits the oldest.
pub const CONTEXT_ACTORS_MAX: usize = 1_024;
/// The maximum number of one actor's writes that can wait for earlier writes to arrive.
pub const PENDING_DOTS_MAX: usize = 256;
/// The maximum number of write hashes in one role change. A manager that has promoted more nodes cannot be revoked.
pub const WRITE_HASHES_MAX: usize = 3_900;
/// The maximum number of unexpired join tokens that have a time or use limit.
pub const TOKENS_MAX: usize = 1_000;
/// The maximum length of the name in an intent key.
pub const KEY_BYTES_MAX: usize = 255;
/// The maximum total size of all intent entries.
pub const INTENT_BYTES_MAX: usize = 256 * 1024 * 1024;
/// The maximum combined size of the key and value of one report item.
pub const ITEM_BYTES_MAX: usize = 4 * 1024;
/// The maximum number of tasks whose usage one node reports. This many fit in one item.
pub const USAGES_PER_NODE_MAX: usize = 150;
/// The maximum number of ports that are reported for one task.
pub const LISTENERS_PER_TASK_MAX: usize = 256;
/// The maximum number of tasks whose ports one node reports. A node has no addresses for more running tasks.
pub const LISTENING_TASKS_MAX: usize = 256;
/// The maximum number of host addresses that one node reports.
pub const HOST_ADDRESSES_MAX: usize = 16;

/// The maximum number of symptoms that one node reports.
pub const SYMPTOMS_PER_NODE_MAX: usize = 256;
/// The maximum number of items in one node's report, including withdrawn items.
pub const ITEMS_PER_NODE_MAX: usize = 2 * (TASKS_PER_NODE_MAX + ATTEMPTS_PER_NODE_MAX + IMAGES_PER_NODE_MAX);
/// The target size of the entries and items in one message. It leaves room for the largest single entry.
pub const BATCH_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 4;
/// The number of random members to which a change is pushed. This is the default of Serf and memberlist.
pub const FANOUT: usize = 3;
/// The average number of members that immediately sync with a member that has come up.
///
/// If all members did, 1,000 nodes that start together would run a million comparisons. With eight, the probability
/// that none does is e⁻⁸, and the member's own rounds cover that case.
pub const SYNC_AT_ONCE: usize = 8;
/// How far one claim by a peer may advance a counter of this node. This stops a peer from exhausting the counter.
pub const CLAIM_JUMP_MAX: u64 = 1 << 32;
/// How far another node's wall clock may be ahead of this node's before operators are warned.
pub const SKEW_MAX_MS: u64 = 60_000;

const _: () = assert!(
    VALUE_BYTES_MAX + CONTEXT_ACTORS_MAX * 64 + KEY_BYTES_MAX + 1_024 < MESSAGE_BYTES_MAX,
    "the largest version must fit in one message"
);
const _: () = assert!(PLACED_PER_NODE_MAX < TASK_HOSTS_COUNT, "a full node must have a spare address");
const _: () = assert!(BATCH_BYTES_MAX * 2 + VALUE_BYTES_MAX < MESSAGE_BYTES_MAX, "a `Known` must fit in one message");
const _: () = assert!(
    ITEM_BYTES_MAX > 2 * ERROR_BYTES_MAX && ITEM_BYTES_MAX > IMAGE_BYTES_MAX,
    "a task or an image must fit in one item"
);
const _: () = assert!(ITEM_BYTES_MAX > 12 * ATTEMPTS_COUNTED_MAX, "a restart history must fit in one item");
const _: () = assert!(ITEM_BYTES_MAX > 26 * USAGES_PER_NODE_MAX + 1, "the usage of tasks must fit in one item");
const _: () = assert!(ITEM_BYTES_MAX > 6 * LISTENERS_PER_TASK_MAX + 32, "the ports of a task must fit in one item");
const _: () = assert!(LISTENING_TASKS_MAX >= TASK_HOSTS_COUNT, "the ports of every running task must be reported");
const _: () = assert!(VALUE_BYTES_MAX * 2 < MESSAGE_BYTES_MAX, "at least one entry must fit in a message");
const _: () = assert!(MESSAGE_BYTES_MAX <= RECORD_BYTES_MAX, "anything that is received must fit in a record");
