//! Tests reading CDI spec files and applying their devices.

use std::fs;

use shoal_containers::{HookStage, Mount, MountSource};

use super::*;

/// Two cards, which are listed by index, by UUID and together.
const TWO_CARDS: &str = r#"---
cdiVersion: 0.7.0
kind: vendor.com/gpu
devices:
  - name: "0"
    containerEdits: { deviceNodes: [{ path: /dev/card0, major: 195 }], additionalGids: [0, 44] }
  - name: 1
    containerEdits: { deviceNodes: [{ path: /dev/card1, hostPath: /dev/zero, permissions: rw }] }
  - name: GPU-aaaa
    containerEdits: { deviceNodes: [{ path: /dev/card0 }] }
  - name: GPU-bbbb
    containerEdits: { deviceNodes: [{ path: /dev/card1, hostPath: /dev/zero }] }
  - name: all
    containerEdits: { deviceNodes: [{ path: /dev/card0 }, { path: /dev/card1, hostPath: /dev/zero }] }
containerEdits:
  env: [DRIVER=7]
  deviceNodes: [{ path: /dev/control }]
  mounts:
    - { hostPath: /opt/libgpu.so.7, containerPath: /usr/lib/libgpu.so, options: [ro, nosuid, rbind, rprivate] }
    - { hostPath: /opt/firmware, containerPath: /firmware }
  hooks:
    - { hookName: createContainer, path: /usr/bin/hook, args: [hook, chmod, 755] }
"#;

fn catalog(files: &[(&str, &str)]) -> Catalog {
    let top = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = top.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    Cdi::new(&["etc", "run"].map(|name| top.path().join(name))).read_blocking()
}

/// Returns a JSON file with one device, which has these edits.
fn one_device(kind: &str, name: &str, edits: &str) -> String {
    format!(r#"{{"kind": "{kind}", "devices": [{{"name": "{name}", "containerEdits": {{{edits}}}}}]}}"#)
}

fn injected(catalog: &Catalog, gpus: &str) -> Result<ContainerSpec, String> {
    let mut spec = ContainerSpec::default();
    catalog.inject(&[gpus.parse::<DeviceRequest>()?], &mut spec).map(|()| spec)
}

fn nodes(catalog: &Catalog, gpus: &str) -> String {
    let devices = injected(catalog, gpus).unwrap().devices;
    devices.iter().map(|device| device.target.trim_start_matches("/dev/")).collect::<Vec<_>>().join(" ")
}

fn gpus(catalog: &Catalog) -> Vec<String> {
    assert_eq!(catalog.errors, Vec::<String>::new());
    catalog.gpus().iter().map(ToString::to_string).collect()
}

#[test]
fn each_card_is_counted_once() {
    let other_kind = one_device("plugin.vendor.com/gpu", "0", r#""deviceNodes": [{"path": "/dev/card0"}]"#);
    let not_a_gpu = one_device("vendor.com/fpga", "0", r#""deviceNodes": [{"path": "/dev/fpga"}]"#);
    let files = [("etc/a.yaml", TWO_CARDS), ("run/b.json", other_kind.as_str()), ("run/c.json", not_a_gpu.as_str())];
    assert_eq!(gpus(&catalog(&files)), ["vendor.com/gpu=0", "vendor.com/gpu=1"]);

    let only_all = one_device("vendor.com/gpu", "all", r#""deviceNodes": [{"path": "/dev/dxg"}]"#);
    assert_eq!(gpus(&catalog(&[("etc/a.json", &only_all)])), ["vendor.com/gpu=all"]);
}

#[test]
fn request_gets_only_its_cards() {
    let catalog = catalog(&[("etc/a.yaml", TWO_CARDS)]);
    for (gpus, expected) in [
        ("all", "control card0 card1"),
        ("1", "control card0"),
        ("0", ""),
        ("driver=vendor,count=2", "control card0 card1"),
        ("device=GPU-bbbb", "control card1"),
        ("device=vendor.com/gpu=0,GPU-aaaa", "control card0"),
    ] {
        assert_eq!(nodes(&catalog, gpus), expected, "{gpus}");
    }

    for (gpus, error) in [
        ("3", "needs 3 GPUs, but this node has 2; its CDI devices are vendor.com/gpu=0, "),
        ("device=2", "has no GPU 2"),
        ("device=other.com/gpu=0", "has no device other.com/gpu=0"),
        ("driver=other,count=all", "has no GPU of the vendor other"),
    ] {
        let message = injected(&catalog, gpus).unwrap_err();
        assert!(message.contains(error), "{message}");
    }
}

#[test]
fn common_edits_apply_once_and_keep_other_mounts() {
    let tmpfs = |target: &str| {
        let source = MountSource::Tmpfs { bytes_max: None, mode: None };
        Mount { target: target.to_owned(), readonly: false, source }
    };
    let mut spec = ContainerSpec { mounts: vec![tmpfs("/firmware/cache"), tmpfs("/usr")], ..ContainerSpec::default() };
    catalog(&[("etc/a.yaml", TWO_CARDS)]).inject(&["all".parse().unwrap()], &mut spec).unwrap();

    let mut mounts: Vec<_> = spec.mounts.iter().map(|mount| (mount.target.as_str(), mount.readonly)).collect();
    mounts.sort_unstable();
    assert_eq!(
        mounts,
        [("/firmware", false), ("/firmware/cache", false), ("/usr", false), ("/usr/lib/libgpu.so", true)]
    );
    assert_eq!(spec.bind_flags["/usr/lib/libgpu.so"], ["nosuid"]);
    assert_eq!(spec.env, ["DRIVER=7"]);
    assert_eq!(spec.groups, ["44"]);
    assert_eq!((spec.devices[2].host.to_str(), spec.devices[2].access.as_str()), (Some("/dev/zero"), "rw"));

    let [hook] = spec.hooks.as_slice() else { panic!("{:?}", spec.hooks) };
    assert_eq!((hook.stage, hook.args.join(" ")), (HookStage::CreateContainer, "hook chmod 755".to_owned()));
}

#[test]
fn later_directory_wins() {
    let newer = one_device("vendor.com/gpu", "0", r#""deviceNodes": [{"path": "/dev/new"}]"#);
    assert_eq!(nodes(&catalog(&[("etc/z.yaml", TWO_CARDS), ("run/a.json", &newer)]), "device=0"), "new");
}

#[test]
fn unusable_file_is_named_and_spares_the_others() {
    let too_large = format!("{TWO_CARDS}#{}", " ".repeat(1 << 20));
    for (name, text, reason) in [
        ("etc/bad.yaml", "kind: [".to_owned(), "bad.yaml: "),
        ("etc/bad.yaml", too_large, "larger than"),
        ("etc/bad.json", one_device("gpu", "7", ""), "not a valid"),
        ("etc/bad.json", one_device("a.com/gpu", "7,8", ""), "not a valid"),
        ("etc/bad.json", one_device("a.com/gpu", "7", r#""netDevices": []"#), "netDevices"),
    ] {
        let catalog = catalog(&[("etc/a.yaml", TWO_CARDS), ("etc/notes.txt", "x"), (name, text.as_str())]);
        assert_eq!((catalog.gpus().len(), catalog.errors.len()), (2, 1), "{reason}");

        let message = injected(&catalog, "device=7").unwrap_err();
        assert!(message.contains(name) && message.contains(reason), "{message}");
    }
}

#[test]
fn unsupported_edit_fails_the_start() {
    for (edits, reason) in [
        (r#""hooks": [{"hookName": "poststop", "path": "/a"}]"#, "poststop hooks"),
        (r#""mounts": [{"hostPath": "a", "containerPath": "/a", "type": "nfs"}]"#, "type nfs"),
        (r#""mounts": [{"hostPath": "/a", "containerPath": "/a", "options": ["rshared"]}]"#, "option rshared"),
    ] {
        let catalog = catalog(&[("etc/a.json", &one_device("a.com/gpu", "0", edits))]);
        let message = injected(&catalog, "all").unwrap_err();
        assert!(message.contains("a.com/gpu=0") && message.contains(reason), "{message}");
    }
}
