//! The dimensions of the test. A case has one value in each dimension.

use std::fmt;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

/// Declares a dimension. The names of the values are unique across all dimensions, so a filter needs only the names.
macro_rules! dimension {
    ($(#[$about:meta])* $dimension:ident { $($(#[$detail:meta])* $value:ident = $name:literal,)* }) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub(crate) enum $dimension {
            $($(#[$detail])* $value,)*
        }

        impl $dimension {
            pub(crate) const ALL: &[Self] = &[$(Self::$value),*];
            pub(crate) const NAMES: &[&str] = &[$($name),*];

            pub(crate) fn name(self) -> &'static str {
                Self::NAMES[self as usize]
            }
        }
    };
}

dimension! {
    /// The change that happens while the clients send traffic.
    Event {
        None = "no-event",
        StopFirst = "update-stop-first",
        StartFirst = "update-start-first",
        /// A stop-first update fails and is rolled back.
        Rollback = "update-rolled-back",
        /// A start-first update to another target port fails and is paused.
        Pause = "update-paused",
        /// A stop-first update changes the target port.
        PortChange = "port-change",
        ScaleUp = "scale-up",
        /// Removes one replica, which may be the last replica.
        ScaleDown = "scale-down",
        Crash = "crash",
        /// Restarts the daemon of the task's node, and then the daemon of the node without tasks.
        DaemonRestart = "daemon-restart",
        Drain = "drain",
        PowerLoss = "power-loss",
    }
}

dimension! {
    /// The location of the client.
    Client {
        Outside = "outside",
        Host = "host",
        SameNode = "task-on-same-node",
        OtherNode = "task-on-other-node",
        OtherNetwork = "task-on-other-network",
    }
}

dimension! {
    /// How the client addresses the service.
    Target {
        IngressPort = "ingress-port",
        HostPort = "host-port",
        ServiceName = "service-name",
        TaskName = "task-name",
    }
}

dimension! {
    /// The traffic that the client sends.
    Traffic {
        ShortTcp = "short-tcp",
        LongTcp = "long-tcp",
        SmallUdp = "small-udp",
        LargeUdp = "large-udp",
    }
}

dimension! {
    /// The client's address family.
    Family {
        V4 = "ipv4-client",
        V6 = "ipv6-client",
    }
}

dimension! {
    /// The address families on which the server listens.
    Listen {
        V4 = "ipv4-server",
        V6 = "ipv6-server",
        Both = "dual-stack-server",
    }
}

dimension! {
    /// The number of replicas before the event.
    Replicas {
        One = "one-replica",
        Several = "several-replicas",
    }
}

/// The names of the values of each dimension, in the order of [`Case::values`].
pub(crate) const DIMENSIONS: [&[&str]; 7] =
    [Event::NAMES, Client::NAMES, Target::NAMES, Traffic::NAMES, Family::NAMES, Listen::NAMES, Replicas::NAMES];

impl Event {
    /// Returns `true` if the first node of the tasks can run no tasks after the event.
    pub(crate) fn removes_node(self) -> bool {
        matches!(self, Self::Drain | Self::PowerLoss)
    }
}

impl Target {
    pub(crate) fn is_name(self) -> bool {
        matches!(self, Self::ServiceName | Self::TaskName)
    }
}

impl Traffic {
    pub(crate) fn is_udp(self) -> bool {
        matches!(self, Self::SmallUdp | Self::LargeUdp)
    }
}

impl Listen {
    pub(crate) fn includes(self, family: Family) -> bool {
        matches!((self, family), (Self::Both, _) | (Self::V4, Family::V4) | (Self::V6, Family::V6))
    }
}

impl Replicas {
    pub(crate) fn count(self) -> usize {
        match self {
            Self::One => 1,
            Self::Several => 2,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Case {
    pub(crate) event: Event,
    pub(crate) client: Client,
    pub(crate) target: Target,
    pub(crate) traffic: Traffic,
    pub(crate) family: Family,
    pub(crate) listen: Listen,
    pub(crate) replicas: Replicas,
}

impl Case {
    /// Returns every combination of values.
    pub(crate) fn all() -> Vec<Self> {
        fn next<T: Copy>(values: &[T], number: &mut usize) -> T {
            let value = values[*number % values.len()];
            *number /= values.len();
            value
        }

        let count = DIMENSIONS.iter().map(|values| values.len()).product();
        let numbered = |mut number: usize| Self {
            family: next(Family::ALL, &mut number),
            traffic: next(Traffic::ALL, &mut number),
            target: next(Target::ALL, &mut number),
            client: next(Client::ALL, &mut number),
            replicas: next(Replicas::ALL, &mut number),
            listen: next(Listen::ALL, &mut number),
            event: next(Event::ALL, &mut number),
        };
        (0..count).map(numbered).collect()
    }

    pub(crate) fn values(self) -> [&'static str; 7] {
        [
            self.event.name(),
            self.client.name(),
            self.target.name(),
            self.traffic.name(),
            self.family.name(),
            self.listen.name(),
            self.replicas.name(),
        ]
    }
}

/// Writes the case as a [`Filter`] that matches only this case.
impl fmt::Display for Case {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.values().join(","))
    }
}

/// A list of values. A case matches if it has one of the listed values in each dimension that the list mentions.
pub(crate) struct Filter(Vec<String>);

impl Filter {
    pub(crate) fn parse(list: &str) -> Result<Self> {
        let names: Vec<String> = list.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect();
        let known = DIMENSIONS.concat();
        for name in &names {
            ensure!(known.contains(&name.as_str()), "unknown value {name:?}: expected one of {}", known.join(", "));
        }
        Ok(Self(names))
    }

    pub(crate) fn matches(&self, case: Case) -> bool {
        let is_listed = |value: &&str| self.0.iter().any(|name| name == value);
        DIMENSIONS.iter().zip(case.values()).all(|(values, own)| is_listed(&own) || !values.iter().any(is_listed))
    }
}
