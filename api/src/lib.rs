//! Types and text formats of the API, shared by the daemon and its clients.

pub mod access;
pub mod alerts;
pub mod audit;
pub mod backups;
pub mod ca;
pub mod canary;
pub mod certificates;
pub mod cron;
pub mod dashboard;
pub mod devices;
pub mod error;
pub mod escape;
pub mod extra_hosts;
pub mod firewall;
pub mod forecast;
pub mod ignore;
pub mod labels;
pub mod lenient;
pub mod lists;
pub mod network_options;
pub mod paths;
pub mod pattern;
pub mod plan_table;
pub mod preview;
pub mod problems;
pub mod progress;
pub mod release;
pub mod releases;
pub mod requests;
pub mod resources;
pub mod schedules;
pub mod search;
pub mod services;
pub mod snapshot;
pub mod specs;
pub mod status;
pub mod storage;
pub mod template;
pub mod text;
pub mod timestamp;
pub mod typos;
pub mod units;
pub mod versions;
pub mod volumes;

/// The default path of a node's API socket.
pub const SOCKET: &str = "/run/shoal/shoal.sock";

/// The newest supported version of the Docker Engine API.
pub const API_VERSION: (u32, u32) = (1, 53);

/// The release of Docker Engine that introduced [`API_VERSION`].
pub const DOCKER_VERSION: &str = "29.2.0";

/// The oldest supported version of the Docker Engine API. Docker Engine has the same minimum.
pub const API_VERSION_MIN: (u32, u32) = (1, 24);
