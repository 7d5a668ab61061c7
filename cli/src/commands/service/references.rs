//! Parses the values of `--network`, `--secret` and `--config`.

use std::collections::HashMap;

use bollard::models::NetworkAttachmentConfig;
use shoal_api::units::parse_mode;
use shoal_compose::FileReference;

use super::fields::Fields;

/// Parses `NAME` or `name=NAME,alias=ALIAS,driver-opt=KEY=VALUE`. Options that shoal does not support are passed on,
/// so that the node returns an error that names them.
pub(super) fn network(text: &str) -> anyhow::Result<NetworkAttachmentConfig> {
    let fields = Fields::new("--network", text)?;
    let mut network = fields.name().map(str::to_owned);
    let mut aliases = Vec::new();
    let mut options = HashMap::new();
    for field in fields.iter().skip(usize::from(network.is_some())) {
        match field.key.as_str() {
            "name" => network = Some(field.value()?.to_owned()),
            "alias" => aliases.push(field.value()?.to_owned()),
            "driver-opt" => {
                let (key, value) = field.value()?.split_once('=').ok_or_else(|| field.invalid())?;
                options.insert(key.to_owned(), value.to_owned());
            }
            _ => return Err(field.unknown()),
        }
    }

    let network = network.filter(|name| !name.is_empty());
    let network = network.ok_or_else(|| fields.invalid("the network is missing, start the value with its name"))?;
    Ok(NetworkAttachmentConfig {
        target: Some(network),
        aliases: Some(aliases).filter(|aliases| !aliases.is_empty()),
        driver_opts: Some(options).filter(|options| !options.is_empty()),
    })
}

/// Parses `NAME` or `source=NAME,target=FILE,uid=ID,gid=ID,mode=0444`. The default target is `folder` followed by the
/// name.
pub(super) fn file(flag: &'static str, folder: &str, text: &str) -> anyhow::Result<FileReference> {
    let fields = Fields::new(flag, text)?;
    let mut source = fields.name().map(str::to_owned);
    let mut target = None;
    let mut uid = "0";
    let mut gid = "0";
    let mut mode = FileReference::MODE;

    let options: Vec<_> = fields.iter().skip(usize::from(source.is_some())).collect();
    for field in &options {
        match field.key.as_str() {
            "source" | "src" => source = Some(field.value()?.to_owned()),
            "target" => target = Some(field.value()?.to_owned()),
            "uid" => uid = field.value()?,
            "gid" => gid = field.value()?,
            "mode" => mode = parse_mode(field.value()?).map_err(|reason| field.error(&reason))?,
            _ => return Err(field.unknown()),
        }
    }

    let name = source.filter(|name| !name.is_empty());
    let name = name.ok_or_else(|| fields.invalid("the source is missing, start the value with its name"))?;
    let target = target.unwrap_or_else(|| format!("{folder}{name}"));
    Ok(FileReference { id: None, name, target, uid: uid.to_owned(), gid: gid.to_owned(), mode })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_parse_with_aliases() {
        assert_eq!(network("back").unwrap().target.as_deref(), Some("back"));
        for text in ["back,alias=db,alias=data", "name=back,alias=db,alias=data"] {
            let attachment = network(text).unwrap();
            assert_eq!(attachment.target.as_deref(), Some("back"));
            assert_eq!(attachment.aliases.unwrap(), ["db", "data"]);
        }
        assert_eq!(network("name=b,driver-opt=k=v").unwrap().driver_opts.unwrap()["k"], "v");

        for (invalid, part) in [
            ("alias=db", "start the value with its name"),
            ("back,alias", "alias=VALUE"),
            ("back,nope=1", "\"nope\""),
            ("back,driver-opt=k", "invalid field"),
        ] {
            let error = network(invalid).unwrap_err().to_string();
            assert!(error.contains(part), "{error}");
        }
    }

    #[test]
    fn files_use_docker_fields_and_defaults() {
        let plain = file("--config", "/", "conf").unwrap();
        assert_eq!((plain.target.as_str(), plain.uid.as_str(), plain.mode), ("/conf", "0", 0o444));
        assert_eq!(file("--secret", "", "key").unwrap().target, "key");
        for text in ["source=key,target=/k,uid=7,gid=8,mode=0400", "key,target=/k,uid=7,gid=8,mode=256"] {
            let read = file("--secret", "", text).unwrap();
            assert_eq!((read.name.as_str(), read.target.as_str()), ("key", "/k"));
            assert_eq!((read.uid.as_str(), read.gid.as_str(), read.mode), ("7", "8", 0o400));
        }

        for (invalid, part) in [("target=/k", "its name"), ("key,mode=rw", "file mode"), ("key,owner=1", "\"owner\"")] {
            let error = file("--secret", "", invalid).unwrap_err().to_string();
            assert!(error.contains("--secret") && error.contains(part), "{error}");
        }
    }
}
