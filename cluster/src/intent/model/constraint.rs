//! Parses placement constraints and preferences in Docker's syntax.
//!
//! Examples are `node.labels.disk==ssd` and `spread=node.labels.zone`. As in Swarm, values are compared without regard
//! to case.

use alloc::format;
use alloc::string::{String, ToString};
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::limits::CONSTRAINT_BYTES_MAX;

/// The property of a node that a constraint or preference refers to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Attribute {
    /// `node.id`: the node's id as it is displayed.
    Id,
    /// `node.hostname`: the node's name.
    Hostname,
    /// `node.role`: `manager` or `worker`.
    Role,
    /// `node.platform.os`.
    Os,
    /// `node.platform.arch`. `x86_64` equals `amd64`, and `aarch64` equals `arm64`.
    Architecture,
    /// `node.labels.…`: a label that an operator set on the node.
    NodeLabel(String),
    /// `engine.labels.…`: a label with which the daemon was started.
    EngineLabel(String),
}

/// One condition that a node must meet to run a service's tasks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Constraint {
    pub attribute: Attribute,
    /// `true` for `==` and `false` for `!=`.
    pub equal: bool,
    /// The value, as it was written.
    pub value: String,
}

/// A preference that spreads a service's tasks evenly over the values of a label.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Spread(Attribute);

/// A constraint or preference cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConstraintError {
    #[error(
        "constraint \"{0}\" has no operator: write an attribute, == or !=, and a value, as in node.labels.disk==ssd"
    )]
    Operator(String),
    #[error(
        "unknown node attribute \"{0}\": use node.id, node.hostname, node.role, node.platform.os, \
         node.platform.arch, node.labels.<name> or engine.labels.<name>"
    )]
    Attribute(String),
    /// The value is empty or contains invalid characters.
    #[error("the value in constraint \"{0}\" is not valid: use only letters, digits, spaces and -_.:+/")]
    Value(String),
    #[error("unknown role in constraint \"{0}\": use manager or worker")]
    Role(String),
    #[error("a constraint or preference is too long: it has {0} bytes, and the limit is {CONSTRAINT_BYTES_MAX}")]
    TooLong(usize),
    /// A preference other than spreading over a label.
    #[error("unknown placement preference \"{0}\": use spread=node.labels.<name> or spread=engine.labels.<name>")]
    Preference(String),
}

impl Attribute {
    /// Returns `true` if a constraint may use this attribute. Preferences may use any label name.
    fn is_plain(&self) -> bool {
        !matches!(self, Self::NodeLabel(name) | Self::EngineLabel(name) if !is_label(name))
    }

    fn parse(text: &str) -> Option<Self> {
        let label = |prefix: &str| {
            let name = text.get(..prefix.len()).filter(|start| start.eq_ignore_ascii_case(prefix));
            name.map(|_| &text[prefix.len()..]).filter(|name| !name.is_empty()).map(ToString::to_string)
        };

        match text.to_ascii_lowercase().as_str() {
            "node.id" => Some(Self::Id),
            "node.hostname" => Some(Self::Hostname),
            "node.role" => Some(Self::Role),
            "node.platform.os" => Some(Self::Os),
            "node.platform.arch" => Some(Self::Architecture),
            _ => label("node.labels.").map(Self::NodeLabel).or_else(|| label("engine.labels.").map(Self::EngineLabel)),
        }
    }
}

impl fmt::Display for Attribute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id => f.write_str("node.id"),
            Self::Hostname => f.write_str("node.hostname"),
            Self::Role => f.write_str("node.role"),
            Self::Os => f.write_str("node.platform.os"),
            Self::Architecture => f.write_str("node.platform.arch"),
            Self::NodeLabel(name) => write!(f, "node.labels.{name}"),
            Self::EngineLabel(name) => write!(f, "engine.labels.{name}"),
        }
    }
}

impl Constraint {
    /// Returns a constraint that only the given node meets.
    pub fn node(node: &NodeId) -> Self {
        Self { attribute: Attribute::Id, equal: true, value: node.to_string() }
    }

    /// Parses the argument of `docker service create --constraint`.
    pub fn parse(text: &str) -> Result<Self, ConstraintError> {
        check_length(text)?;

        let (at, equal) = match (text.find("=="), text.find("!=")) {
            (Some(equal), Some(unequal)) => (equal.min(unequal), equal < unequal),
            (Some(equal), None) => (equal, true),
            (None, Some(unequal)) => (unequal, false),
            (None, None) => return Err(ConstraintError::Operator(text.to_string())),
        };

        let name = text[..at].trim();
        let value = text[at + 2..].trim();
        let attribute = Attribute::parse(name)
            .filter(Attribute::is_plain)
            .ok_or_else(|| ConstraintError::Attribute(name.to_string()))?;

        if !is_value(value) {
            return Err(ConstraintError::Value(text.to_string()));
        }
        if attribute == Attribute::Role && !["manager", "worker"].iter().any(|role| role.eq_ignore_ascii_case(value)) {
            return Err(ConstraintError::Role(text.to_string()));
        }

        Ok(Self { attribute, equal, value: value.to_string() })
    }
}

impl Spread {
    /// Parses the argument of `docker service create --placement-pref`, or just the label.
    pub fn parse(text: &str) -> Result<Self, ConstraintError> {
        check_length(text)?;

        let invalid = || ConstraintError::Preference(text.to_string());
        let label = match text.split_once('=') {
            Some((strategy, label)) if strategy.trim().eq_ignore_ascii_case("spread") => label.trim(),
            Some(_) => return Err(invalid()),
            None => text.trim(),
        };

        match Attribute::parse(label) {
            Some(attribute @ (Attribute::NodeLabel(_) | Attribute::EngineLabel(_))) => Ok(Self(attribute)),
            Some(Attribute::Id | Attribute::Hostname | Attribute::Role | Attribute::Os | Attribute::Architecture)
            | None => Err(invalid()),
        }
    }

    /// Returns the label.
    pub fn attribute(&self) -> &Attribute {
        &self.0
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}{}", self.attribute, if self.equal { "==" } else { "!=" }, self.value)
    }
}

impl TryFrom<String> for Constraint {
    type Error = ConstraintError;

    fn try_from(text: String) -> Result<Self, ConstraintError> {
        Self::parse(&text)
    }
}

impl From<Constraint> for String {
    fn from(constraint: Constraint) -> Self {
        constraint.to_string()
    }
}

impl TryFrom<String> for Spread {
    type Error = ConstraintError;

    fn try_from(text: String) -> Result<Self, ConstraintError> {
        Self::parse(&text)
    }
}

impl From<Spread> for String {
    fn from(spread: Spread) -> Self {
        format!("{}", spread.0)
    }
}

fn check_length(text: &str) -> Result<(), ConstraintError> {
    if text.len() > CONSTRAINT_BYTES_MAX { Err(ConstraintError::TooLong(text.len())) } else { Ok(()) }
}

fn is_label(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte))
}

/// Applies Swarm's rule for values: letters, digits and `_`, with `:-+./` and spaces allowed between them.
fn is_value(value: &str) -> bool {
    let is_edge = |byte: Option<&u8>| byte.is_some_and(|byte| byte.is_ascii_alphanumeric() || *byte == b'_');
    let bytes = value.as_bytes();
    is_edge(bytes.first())
        && is_edge(bytes.last())
        && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b":-_+./ ".contains(byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_docker_constraints() {
        for (text, shown) in [
            ("node.labels.disk==ssd", "node.labels.disk==ssd"),
            (" node.hostname != n-1 ", "node.hostname!=n-1"),
            ("NODE.ROLE == Manager", "node.role==Manager"),
            ("node.platform.arch==x86_64", "node.platform.arch==x86_64"),
            ("engine.labels.com.example/rack==a:1", "engine.labels.com.example/rack==a:1"),
            ("node.labels.a!=b==c", ""),
            ("node.id==0abc", "node.id==0abc"),
        ] {
            let parsed = Constraint::parse(text);
            assert_eq!(parsed.map_or_default(|constraint| constraint.to_string()), shown, "{text}");
        }
    }

    #[test]
    fn errors_explain_the_syntax() {
        let error = |text: &str| Constraint::parse(text).map_err(|error| error.to_string()).unwrap_err();
        assert!(error("node.labels.disk=ssd").contains("write an attribute, == or !="));
        assert!(error("node.colour==red").contains("use node.id"));
        assert!(error("node.labels.==red").contains("use node.id"));
        assert!(error("node.role==chief").contains("use manager or worker"));
        assert!(error("node.labels.a==").contains("not valid"));
        assert!(error(&"x".repeat(CONSTRAINT_BYTES_MAX + 1)).contains("too long"));

        let error = |text: &str| Spread::parse(text).map_err(|error| error.to_string()).unwrap_err();
        assert!(error("binpack=node.labels.zone").contains("spread=node.labels"));
        assert!(error("spread=node.hostname").contains("spread=node.labels"));
    }

    #[test]
    fn parses_spread_preferences() {
        let spread = Spread::parse("spread=node.labels.zone");
        assert_eq!(spread.map(String::from).as_deref(), Ok("node.labels.zone"));
        assert_eq!(Spread::parse("engine.labels.rack").map(String::from).as_deref(), Ok("engine.labels.rack"));
    }
}
