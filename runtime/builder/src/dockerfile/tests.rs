//! Tests parsing Dockerfiles, selecting stages and applying changes.

use std::collections::BTreeMap;

use bollard::models::ContainerConfig;
use serde_json::json;

use super::stages::Stages;
use super::{Dockerfile, changes, corrections, words};
use crate::buildah::Version;

/// Returns the instructions that buildah receives, with each image name in angle brackets.
fn rendered(text: &str, target: Option<&str>) -> Result<String, String> {
    let arguments = BTreeMap::from([("GIVEN".to_owned(), "given".to_owned())]);
    let stages = Stages::select(Dockerfile::parse(text)?, &arguments, target)?;
    let ids = stages.images.iter().map(|name| (name.clone(), format!("<{name}>"))).collect();
    Ok(stages.render(&ids)?.lines().skip(1).collect::<Vec<_>>().join("|"))
}

#[test]
fn lines_are_joined() {
    let text = "\u{feff}# note\r\nfrom \\\r\n# note\n\n box\nRUN a \\  \n  b";
    assert_eq!(rendered(text, None).unwrap(), "FROM <box>|RUN a   b");
    assert_eq!(rendered("# escape=`\nFROM `\nbox\nRUN a\\", None).unwrap(), "FROM <box>|RUN a\\");
}

#[test]
fn arguments_select_images() {
    let text = "ARG GIVEN=x TAG=\"1\"\nFROM --platform=$BUILDPLATFORM $GIVEN:${NONE:-${TAG}}";
    assert!(rendered(text, None).unwrap().ends_with("|FROM <given:1>"));
    assert!(rendered("FROM $GIVEN", None).unwrap_err().contains("name is empty"));
}

#[test]
fn only_needed_stages_are_kept() {
    let text = "FROM unused\nRUN a\nFROM node AS Node\nFROM NODE AS end\nRUN --mount=from=tools,dst=/t b\nFROM later";
    let expected = "FROM scratch|FROM <node> AS node|FROM node AS end|RUN --mount=from=<tools>,dst=/t b";
    assert_eq!(rendered(text, Some("end")).unwrap(), expected);
    assert_eq!(rendered("FROM a\nFROM b\nCOPY --from=0 x y", None).unwrap(), "FROM <a>|FROM <b>|COPY --from=0 x y");
}

#[test]
fn heredocs_are_not_instructions() {
    let text = "FROM a\nRUN <<-'END' python\nfrom os import path\n\n\tEND\nRUN echo $((1 << 2))\nUSER b";
    assert_eq!(rendered(text, None).unwrap(), text.replace("FROM a", "FROM <a>").replace('\n', "|"));
    assert_eq!(Dockerfile::parse(text).unwrap().instructions.len(), 4);
}

#[test]
fn substitution_is_bounded() {
    let doubling = format!("ARG A=x\n{}FROM a", "ARG A=$A$A\n".repeat(64));
    assert!(rendered(&doubling, None).unwrap_err().contains("longer than"));
    assert!(words::expand(&"${A:-".repeat(10_000), &BTreeMap::new()).unwrap_err().contains("too deeply"));
}

#[test]
fn repeated_words_are_bounded() {
    let sources = format!("ARG A={}\nFROM a\n{}", "x".repeat(30_000), "COPY --from=$A a b\n".repeat(40));
    assert!(rendered(&sources, None).is_err());

    for (line, count) in [("VOLUME $A $A\n", 300), ("USER a\n", 600), ("EXPOSE 1-65535\n", 10)] {
        assert!(changes::apply(line, &mut ContainerConfig::default()).is_ok(), "{line}");
        assert!(changes::apply(&line.repeat(count), &mut ContainerConfig::default()).is_err(), "{line}");
    }
}

#[test]
fn changes_update_the_configuration() {
    let mut config = ContainerConfig::default();
    let text = "ENV A one two\nENV A=\"$A three\" B='$A'\nWORKDIR a\nWORKDIR b\nEXPOSE 1-2/UDP\nCMD run it\n\
                HEALTHCHECK --interval=2s CMD [\"true\"]";
    changes::apply(text, &mut config).unwrap();

    let expected = json!({
        "Env": ["A=one two three", "B=$A"], "WorkingDir": "/a/b", "ExposedPorts": { "1/udp": {}, "2/udp": {} },
        "Cmd": ["/bin/sh", "-c", "run it"], "Healthcheck": { "Test": ["CMD", "true"], "Interval": 2_000_000_000 },
    });
    assert_eq!(json!(config), expected);

    for invalid in ["RUN true", "EXPOSE 70000", "ENV A", "USER", "HEALTHCHECK --retries=x CMD true"] {
        assert!(changes::apply(invalid, &mut config).is_err(), "{invalid}");
    }
}

fn corrected(text: &str) -> Result<String, String> {
    let stages = Stages::select(Dockerfile::parse(text)?, &BTreeMap::new(), None)?;
    corrections::apply(&stages, BTreeMap::new(), &BTreeMap::new(), Version(1, 28))?.render(&BTreeMap::new())
}

#[test]
fn only_arguments_of_a_stage_change_its_steps() {
    let stage = |globals: &str| {
        let text = corrected(&format!("ARG {globals}\nFROM a\nARG A\nENV B=$A")).unwrap();
        text.split_once("FROM").unwrap().1.to_owned()
    };
    assert_ne!(stage("A=1"), stage("A=2"));
    assert_eq!(stage("A=1 C=1"), stage("A=1 C=2"));
}

#[test]
fn volumes_are_declared_before_their_variables_change() {
    let text = corrected("FROM a\nENV D=/one\nVOLUME ${D}/data\nENV E=1\nENV D /two").unwrap();
    let (before, after) = text.split_once("VOLUME").unwrap();
    assert!(before.contains("E=1") && after.contains("/two") && !after.contains("VOLUME"), "{text}");
}

#[test]
fn changes_that_old_versions_get_wrong_are_rejected() {
    for (assignment, is_rejected) in [("D=2", true), ("D=${D}2", true), ("E=2", false), ("D=$D", false)] {
        for text in ["FROM a AS b\nARG P=$D\nENV {}\nFROM b", "FROM a\nVOLUME $D\nENV {}\nRUN true"] {
            let text = text.replace("{}", assignment);
            assert_eq!(corrected(&text).is_err(), is_rejected, "{text}");
        }
    }
}

#[test]
fn corrections_are_bounded_and_add_no_options() {
    let repeated = format!("FROM a\nSHELL [\"{}\"]\n{}", "x".repeat(500_000), "CMD a\n".repeat(4_000));
    assert!(corrected(&repeated).unwrap_err().contains("larger than"));
    assert!(corrected("FROM a\nWORKDIR /a,src=b\nRUN --mount=dst=c true").unwrap_err().starts_with("RUN on line 3"));
}

proptest::proptest! {
    #[test]
    fn arbitrary_text_does_not_panic(text in "((FROM|ARG|RUN|ENV|COPY) (--from=|<<|[a0é$={}:'\"\\\\ \n-]){0,12}\n){0,6}") {
        let _ = rendered(&text, None);
        let _ = corrected(&text);
        let _ = changes::apply(&text, &mut ContainerConfig::default());
    }
}
