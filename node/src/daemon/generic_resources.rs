//! Reads `--node-generic-resource`, and converts it to the engine labels that announce the resources.

use std::collections::BTreeMap;

use anyhow::bail;
use shoal_cluster::intent::model::service::devices::DeviceName;
use shoal_cluster::intent::model::service::generic::{LABEL_PREFIX, Supply, check_kind};

/// Parses `KIND=COUNT` or `KIND=NAME`. `NAME` can be a CDI device name.
pub(super) fn parse(text: &str) -> Result<(String, Supply), String> {
    let expected = || "expected KIND=COUNT or KIND=NAME, such as licence=4 or gpu=GPU-45cbf7b3".to_owned();
    let (kind, value) = text.split_once('=').ok_or_else(expected)?;
    check_kind(kind.trim())?;

    let value = value.trim();
    let is_negative = value.parse::<i64>().is_ok_and(i64::is_negative);
    let has_separator = value.contains(['=', ',']) && DeviceName::parse(value).is_none();
    if value.is_empty() || is_negative || has_separator || value.contains(char::is_control) {
        return Err(expected());
    }
    Ok((kind.trim().to_owned(), Supply::parse(value)))
}

/// Returns one label for each kind.
pub(super) fn labels(given: &[(String, Supply)]) -> anyhow::Result<BTreeMap<String, String>> {
    let mut kinds: BTreeMap<&str, Supply> = BTreeMap::new();
    for (kind, supply) in given {
        match (kinds.get_mut(kind.as_str()), supply) {
            (None, _) => {
                kinds.insert(kind, supply.clone());
            }
            (Some(Supply::Named(names)), Supply::Named(more)) => names.extend(more.iter().cloned()),
            (Some(_), _) => bail!("--node-generic-resource {kind}: give either one count or several names"),
        }
    }
    Ok(kinds.into_iter().map(|(kind, supply)| (format!("{LABEL_PREFIX}{kind}"), supply.to_string())).collect())
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::service::generic::declared;

    use super::*;

    fn read(texts: &[&str]) -> anyhow::Result<BTreeMap<String, String>> {
        labels(&texts.iter().map(|text| parse(text).unwrap()).collect::<Vec<_>>())
    }

    #[test]
    fn names_of_one_kind_are_combined() {
        let supplies = declared(&read(&["gpu=a", "licence=4", "gpu=b.com/gpu=0"]).unwrap());
        assert_eq!(supplies["gpu"], Supply::Named(vec!["a".into(), "b.com/gpu=0".into()]));
        assert_eq!(supplies["licence"], Supply::Discrete(4));
    }

    #[test]
    fn invalid_resources_are_rejected() {
        for text in ["gpu", "gpu=", "=1", "gpu=-1", "gpu=a=b", "a b=1"] {
            assert!(parse(text).is_err(), "{text}");
        }
        assert!(read(&["gpu=a", "gpu=1"]).is_err() && read(&["gpu=0", "gpu=1"]).is_err());
    }
}
