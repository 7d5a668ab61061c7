//! Tests unpacking valid and malicious layers.

use std::assert_matches;
use std::{
    fs,
    os::unix::fs::{FileExt, FileTypeExt, MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    process::Command,
};

use shoal_images::{Digest, ImageStore, LayerError, Limits, StoreError, TarError, UnpackError};
use tar::EntryType;

use crate::support::{Sandbox, Tar, TestImage, gzip, read};

fn load(store: &ImageStore, image: &TestImage) -> Digest {
    store.load(&image.docker_save(&["web"])[..]).unwrap()[0].digest
}

/// Loads and unpacks an image that consists of these layers.
fn unpack(store: &ImageStore, layers: impl IntoIterator<Item = Tar>) -> Result<Vec<PathBuf>, UnpackError> {
    let image = TestImage::new(layers.into_iter().map(Tar::end));
    store.unpack(&load(store, &image))
}

fn rejected(layer: Tar) -> LayerError {
    rejected_with(layer, Limits::default())
}

fn rejected_with(layer: Tar, limits: Limits) -> LayerError {
    let sandbox = Sandbox::new();
    let store = sandbox.store_with(limits);
    let error = unpack(&store, [layer]).unwrap_err();
    sandbox.assert_tidy();
    assert_eq!(sandbox.layers(), [""; 0]);
    match error {
        UnpackError::Layer { source, .. } => source,
        UnpackError::Store(error) => panic!("{error:?}"),
    }
}

fn xattr(path: &Path, name: &str) -> Option<Vec<u8>> {
    let mut value = vec![0; 1000];
    let count = rustix::fs::getxattr(path, name, &mut value[..]).ok()?;
    value.truncate(count);
    Some(value)
}

fn is_whiteout(path: &Path) -> bool {
    let metadata = fs::symlink_metadata(path).unwrap();
    metadata.file_type().is_char_device() && metadata.rdev() == 0
}

#[test]
#[ignore = "needs root"]
fn file_metadata_is_preserved() {
    let sandbox = Sandbox::new();
    let store = sandbox.store();
    // The kernel's binary encoding of cap_net_bind_service, effective and permitted.
    let capability = [1, 0, 0, 2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let layer = Tar::new()
        .directory("./", 0o711)
        .entry(EntryType::Directory, "opt/", "", b"", |header| {
            header.set_mode(0o2750);
            header.set_uid(12);
            header.set_gid(34);
            header.set_mtime(1234);
        })
        .xattr("security.capability", &capability)
        .entry(EntryType::Regular, "opt/tool", "", b"body", |header| {
            header.set_mode(0o4755);
            header.set_uid(70_000);
            header.set_gid(7);
        })
        .xattr("user.note", b"a\nb")
        .file("opt/note", "n")
        .xattr("trusted.overlay.opaque", b"y")
        .directory("opt/notopaque/", 0o755)
        .hard_link("opt/again", "opt/tool")
        .hard_link("/opt/absolute", "./opt/tool")
        .symlink("opt/link", "../../../etc/shadow")
        .entry(EntryType::Fifo, "opt/fifo", "", b"", |header| header.set_mode(0o622))
        .entry(EntryType::Char, "opt/null", "", b"", |header| {
            header.set_mode(0o666);
            header.set_device_major(1).unwrap();
            header.set_device_minor(3).unwrap();
        });

    let root = unpack(&store, [layer]).unwrap().remove(0);
    assert_eq!(fs::metadata(&root).unwrap().mode() & 0o7777, 0o711);
    let opt = fs::metadata(root.join("opt")).unwrap();
    assert_eq!((opt.mode() & 0o7777, opt.uid(), opt.gid(), opt.mtime()), (0o2750, 12, 34, 1234));
    let tool = fs::metadata(root.join("opt/tool")).unwrap();
    assert_eq!((tool.mode() & 0o7777, tool.uid(), tool.gid(), tool.mtime()), (0o4755, 70_000, 7, 1_000_000));
    assert_eq!(xattr(&root.join("opt/tool"), "security.capability").unwrap(), capability);
    assert_eq!(xattr(&root.join("opt/note"), "user.note").unwrap(), b"a\nb");
    assert_eq!(xattr(&root.join("opt/notopaque"), "trusted.overlay.opaque"), None);
    for name in ["opt/again", "opt/absolute"] {
        assert_eq!(fs::metadata(root.join(name)).unwrap().ino(), tool.ino());
    }
    assert_eq!(fs::read_link(root.join("opt/link")).unwrap(), Path::new("../../../etc/shadow"));
    let fifo = fs::metadata(root.join("opt/fifo")).unwrap();
    assert!(fifo.file_type().is_fifo() && fifo.mode() & 0o777 == 0o622);
    let null = fs::metadata(root.join("opt/null")).unwrap();
    assert_eq!((null.mode() & 0o777, null.rdev()), (0o666, rustix::fs::makedev(1, 3)));

    // Unpacking again changes nothing.
    let digest = store.resolve("web").unwrap();
    let before = fs::metadata(&root).unwrap().ctime_nsec();
    assert_eq!(store.unpack(&digest).unwrap(), std::slice::from_ref(&root));
    assert_eq!(fs::metadata(&root).unwrap().ctime_nsec(), before);

    // Other users of this machine must not be able to reach setuid programs.
    assert_eq!(fs::metadata(sandbox.store_path()).unwrap().permissions().mode() & 0o777, 0o700);
    sandbox.assert_tidy();
}

#[test]
#[ignore = "needs root"]
fn whiteouts_are_converted_for_overlayfs() {
    let sandbox = Sandbox::new();
    let store = sandbox.store();
    let lower = Tar::new()
        .directory("a/", 0o755)
        .file("a/gone", "1")
        .file("a/stays", "1")
        .directory("b/", 0o755)
        .file("b/hidden", "1")
        .directory("c/", 0o755)
        .file("c/old", "1")
        .file("d", "1");
    let upper = Tar::new()
        .directory("a/", 0o755)
        .file("a/.wh.gone", "")
        .directory("b/", 0o755)
        .file("b/new", "2")
        .file("b/.wh..wh..opq", "")
        // A path that is deleted and recreated, in either order, must show only this layer's contents.
        .file(".wh.c", "")
        .directory("c/", 0o755)
        .file("c/new", "2")
        .file("d", "2")
        .file(".wh.d", "")
        .file(".wh..wh.plnk", "");

    let directories = unpack(&store, [lower, upper]).unwrap();
    let top = &directories[1];
    assert!(is_whiteout(&top.join("a/gone")));
    assert_eq!(xattr(&top.join("b"), "trusted.overlay.opaque").unwrap(), b"y");
    assert_eq!(xattr(&top.join("c"), "trusted.overlay.opaque").unwrap(), b"y");
    assert_eq!(xattr(&top.join("a"), "trusted.overlay.opaque"), None);
    assert_eq!(read(top.join("d")), "2");
    assert!(!top.join(".wh..wh.plnk").exists());

    let mount = tempfile::tempdir().unwrap();
    let stack = format!("lowerdir={}:{}", directories[1].display(), directories[0].display());
    let script = format!(
        "mount -t overlay overlay -o '{stack}' '{0}' && cd '{0}' && find . -type f | sort",
        mount.path().display()
    );
    let output = Command::new("unshare").args(["-m", "sh", "-c", &script]).output().unwrap();
    let shown = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(
        shown.lines().collect::<Vec<_>>(),
        ["./a/stays", "./b/new", "./c/new", "./d"],
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
#[ignore = "needs root"]
fn implicit_directories_inherit_metadata() {
    let sandbox = Sandbox::new();
    let store = sandbox.store();
    let tmp = |mode| Tar::new().directory("tmp/", mode).directory("tmp/deep/", 0o700);
    let bare = Tar::new().file("tmp/deep/x", "x").file("own/y", "y");

    let first = unpack(&store, [tmp(0o1777), bare.clone()]).unwrap();
    let mode = |path: PathBuf| fs::metadata(path).unwrap().mode() & 0o7777;
    assert_eq!(mode(first[1].join("tmp")), 0o1777);
    assert_eq!(mode(first[1].join("tmp/deep")), 0o700);
    assert_eq!(mode(first[1].join("own")), 0o755);
    assert_eq!(mode(first[1].clone()), 0o755);

    // On top of a different base, the same layer needs its own directory.
    let second = unpack(&store, [tmp(0o711), bare]).unwrap();
    assert_eq!(mode(second[1].join("tmp")), 0o711);
    assert_ne!(first[1], second[1]);
    assert_eq!(mode(first[1].join("tmp")), 0o1777);
}

#[test]
#[ignore = "needs root"]
fn layers_are_shared_and_deduplicated() {
    let sandbox = Sandbox::new();
    let store = sandbox.store();
    let base = || Tar::new().file("base", "b");
    let first = unpack(&store, [base(), Tar::new().file("x", "x")]).unwrap();
    let second = unpack(&store, [base(), Tar::new().file("y", "y"), base()]).unwrap();
    assert_eq!(second[1], first[0]);
    assert_eq!(second.len(), 2);
    assert_eq!(sandbox.layers().len(), 3);
}

#[test]
#[ignore = "needs root"]
fn escaping_paths_are_rejected() {
    for path in ["../evil", "a/../../evil", "..", "a/.wh...", ".wh.."] {
        assert_matches!(rejected(Tar::new().file(path, "x")), LayerError::Escape { .. }, "{path}");
    }

    for target in ["../outside/canary", "a/../../../../../../../../etc/passwd"] {
        assert_matches!(rejected(Tar::new().hard_link("a", target)), LayerError::Escape { .. }, "{target}");
    }

    // An absolute target is resolved inside the layer, where it does not exist.
    assert_matches!(rejected(Tar::new().hard_link("a", "/etc/passwd")), LayerError::Entry { .. });
}

#[test]
#[ignore = "needs root"]
fn symlinks_cannot_escape_the_layer() {
    let probe = Sandbox::new();
    let outside = probe.outside().display().to_string();
    for target in [outside.as_str(), "../../../outside", "/proc/self/root/etc", "/"] {
        let sandbox = Sandbox::new();
        let store = sandbox.store();
        let layers = unpack(&store, [Tar::new().symlink("link", target).file("link/canary", "overwritten")]);
        sandbox.assert_tidy();
        assert_eq!(read(probe.outside().join("canary")), "untouched");
        if target == "/" {
            assert_eq!(read(layers.unwrap()[0].join("canary")), "overwritten");
        } else {
            // The link's target does not exist inside the layer.
            assert_matches!(layers, Err(UnpackError::Layer { source: LayerError::Entry { .. }, .. }));
        }
    }

    // An entry replaces a link at its own path. Neither contents nor metadata are written through the link.
    let canary = format!("{outside}/canary");
    let sandbox = Sandbox::new();
    let store = sandbox.store();
    let layer = Tar::new()
        .symlink("file", &canary)
        .file("file", "mine")
        .symlink("dir", &outside)
        .directory("dir/", 0o777)
        .symlink("left", &canary)
        .hard_link("hard", "left")
        .symlink("white", &outside)
        .file(".wh.white", "");

    let root = unpack(&store, [layer]).unwrap().remove(0);
    assert_eq!(read(root.join("file")), "mine");
    assert!(fs::symlink_metadata(root.join("dir")).unwrap().is_dir());
    assert!(fs::symlink_metadata(root.join("hard")).unwrap().is_symlink());
    assert_eq!(read(&canary), "untouched");
    assert_eq!(fs::metadata(&outside).unwrap().mode() & 0o777, 0o755);
    assert_ne!(fs::metadata(&canary).unwrap().mtime(), 1_000_000);
    sandbox.assert_tidy();
}

#[test]
#[ignore = "needs root"]
fn symlinks_resolve_inside_the_layer() {
    let sandbox = Sandbox::new();
    let store = sandbox.store();
    let layer = Tar::new()
        .directory("usr/lib/", 0o755)
        .symlink("lib", "/usr/lib")
        .file("lib/x", "x")
        .symlink("usr/lib64", "../../../../usr/lib")
        .file("usr/lib64/y", "y")
        .hard_link("z", "lib/x");

    let root = unpack(&store, [layer]).unwrap().remove(0);
    assert_eq!(
        (read(root.join("usr/lib/x")), read(root.join("usr/lib/y")), read(root.join("z"))),
        ("x".into(), "y".into(), "x".into())
    );

    for layer in [
        Tar::new().symlink("loop", "loop").file("loop/x", "x"),
        Tar::new().file("file", "x").file("file/x", "x"),
        Tar::new().symlink("dangling", "nowhere").file("dangling/x", "x"),
    ] {
        assert_matches!(rejected(layer), LayerError::Entry { .. });
    }
}

/// Links could otherwise create directories that are nested too deeply to be removed.
#[test]
#[ignore = "needs root"]
fn links_cannot_nest_deeper_than_paths() {
    let limits = Limits { layer_depth_max: 20, ..Limits::default() };
    let deep = "d/".repeat(15);
    let mut layer = Tar::new().directory(&deep, 0o755).symlink("s", deep.trim_end_matches('/'));
    layer = layer.directory(&format!("s/{deep}"), 0o755);
    assert_matches!(rejected_with(layer, limits.clone()), LayerError::Depth { .. } | LayerError::Entry { .. });
    assert_matches!(rejected_with(Tar::new().directory(&"d/".repeat(21), 0o755), limits), LayerError::Depth { .. });
}

#[test]
#[ignore = "needs root"]
fn later_entries_replace_earlier_ones() {
    let sandbox = Sandbox::new();
    let store = sandbox.store();
    let layer = Tar::new()
        .directory("a/b/", 0o755)
        .file("a/b/c", "1")
        .file("a", "2")
        .file("f", "1")
        .directory("f/", 0o700)
        .file("f/g", "3")
        .file("h", "4")
        .hard_link("h", "h");

    let root = unpack(&store, [layer]).unwrap().remove(0);
    assert_eq!(
        (read(root.join("a")), read(root.join("f/g")), read(root.join("h"))),
        ("2".into(), "3".into(), "4".into())
    );
    assert_eq!(fs::metadata(root.join("f")).unwrap().mtime(), 1_000_000);
}

#[test]
#[ignore = "needs root"]
fn bombs_are_stopped_at_the_limit() {
    let limits = Limits {
        layer_bytes_max: 1 << 20,
        layer_entries_max: 100,
        layer_directory_bytes_max: 2000,
        ..Limits::default()
    };
    type Check = fn(&LayerError) -> bool;
    let cases: [(Tar, Check); 4] = [
        (Tar::new().file("zeros", vec![0; 2 << 20]), |e| matches!(e, LayerError::Tar(TarError::Size { .. }))),
        (Tar::new().entry(EntryType::Regular, "x", "", b"", |header| header.set_size(1 << 50)), |e| {
            matches!(e, LayerError::Tar(TarError::Size { .. }))
        }),
        ((0..200).fold(Tar::new(), |tar, number| tar.file(&number.to_string(), "")), |e| {
            matches!(e, LayerError::Tar(TarError::Entries { .. }))
        }),
        ((0..50).fold(Tar::new(), |tar, number| tar.directory(&format!("{number:090}/"), 0o755)), |e| {
            matches!(e, LayerError::Directories { .. })
        }),
    ];
    for (layer, check) in cases {
        let error = rejected_with(layer, limits.clone());
        assert!(check(&error), "{error:?}");
    }

    // Bytes after the end of the tar also count towards the limit.
    let sandbox = Sandbox::new();
    let store = sandbox.store_with(limits);
    let mut tail = Tar::new().file("x", "x").end();
    tail.resize(2 << 20, 0);
    let digest = load(&store, &TestImage::new([tail]));
    assert!(matches!(
        store.unpack(&digest),
        Err(UnpackError::Layer { source: LayerError::Tar(TarError::Size { .. }), .. })
    ));
}

#[test]
#[ignore = "needs root"]
fn wrong_diff_id_is_rejected() {
    let image = TestImage::plain();
    let (_, manifest) = image.plain_blobs();
    let mut manifest: serde_json::Value = serde_json::from_slice(&manifest).unwrap();
    let other = gzip(&Tar::new().file("evil", "x").end());
    manifest["layers"][1]["digest"] = serde_json::json!(Digest::of(&other));
    manifest["layers"][1]["size"] = serde_json::json!(other.len());
    let manifest = manifest.to_string().into_bytes();
    let blobs = [other, image.layers[0].clone(), image.config(), manifest.clone()];
    let index = serde_json::json!({ "schemaVersion": 2, "manifests": [{
        "mediaType": "application/vnd.oci.image.manifest.v1+json", "digest": Digest::of(&manifest), "size": manifest.len(),
    }]});

    let sandbox = Sandbox::new();
    let store = sandbox.store();
    let digest = store.load(&crate::support::layout(&blobs, &index)[..]).unwrap()[0].digest;
    assert_matches!(store.unpack(&digest), Err(UnpackError::Layer { source: LayerError::DiffId { .. }, .. }));
    assert_eq!(sandbox.layers().len(), 1);
    sandbox.assert_tidy();
}

#[test]
fn unknown_image_is_not_unpacked() {
    let sandbox = Sandbox::new();
    let error = sandbox.store().unpack(&Digest::of(b"nothing")).unwrap_err();
    assert_matches!(error, UnpackError::Store(StoreError::Incomplete { .. }));
}

/// A zstd stream can be encoded in many ways, so this test uses layers compressed by `skopeo`.
#[test]
#[ignore = "needs root and skopeo"]
fn zstd_layers_are_unpacked() {
    let sandbox = Sandbox::new();
    let text = "the quick brown fox jumps over the lazy dog\n".repeat(20_000);
    let image = TestImage::new([Tar::new().file("text", &text).end(), Tar::new().file("word", "fox").end()]);
    let directory = tempfile::tempdir().unwrap();
    let plain = directory.path().join("plain");
    let packed = directory.path().join("packed");
    fs::write(&plain, image.docker_save(&["web:1"])).unwrap();

    let copied = Command::new("skopeo")
        .args(["--insecure-policy", "copy", "--quiet", "--dest-compress-format", "zstd"])
        .arg(format!("docker-archive:{}", plain.display()))
        .arg(format!("oci-archive:{}:web:1", packed.display()))
        .output()
        .unwrap();
    assert!(copied.status.success(), "{}", String::from_utf8_lossy(&copied.stderr));
    let bytes = fs::read(&packed).unwrap();
    assert!(bytes.windows(8).any(|part| part == b"tar+zstd"), "skopeo must have used zstd");

    let store = sandbox.store();
    let loaded = store.load(&bytes[..]).unwrap();
    let layers = store.unpack(&loaded[0].digest).unwrap();
    assert_eq!((read(layers[0].join("text")), read(layers[1].join("word"))), (text, "fox".to_owned()));
    sandbox.assert_tidy();
}

/// Layers are unpacked in parallel. If a layer is invalid, the image is rejected and only lower layers are kept.
#[test]
#[ignore = "needs root"]
fn layers_below_an_invalid_layer_are_kept() {
    let sandbox = Sandbox::new();
    let store = sandbox.store();
    let layer = |name: &str| Tar::new().directory("d/", 0o755).file(&format!("d/{name}"), name);
    let bad = layer("bad").file("../out", "").end();
    let image = TestImage::new([layer("one").end(), layer("two").end(), bad, layer("four").end()]);

    let error = store.unpack(&load(&store, &image)).unwrap_err();
    assert_matches!(&error, UnpackError::Layer { source: LayerError::Escape { .. }, .. });

    let mut expected: Vec<String> = image.layers[..2].iter().map(|layer| Digest::of(layer).hex()).collect();
    expected.sort();
    assert_eq!(sandbox.layers(), expected);
    sandbox.assert_tidy();
}

/// `umoci insert` ends a layer directly after the contents of its last file.
#[test]
#[ignore = "needs root"]
fn padding_and_entries_are_optional() {
    let sandbox = Sandbox::new();
    let store = sandbox.store();
    let whole = Tar::new().file("x", "body").end();
    let image = TestImage::new([Vec::new(), whole[..516].to_vec(), whole[..600].to_vec(), Tar::new().end()]);

    // The layers of the OCI layout are gzipped.
    let digest = store.load(&image.oci(&serde_json::json!({}))[..]).unwrap()[0].digest;
    let layers = store.unpack(&digest).unwrap();
    assert_eq!(fs::read_dir(&layers[0]).unwrap().count(), 0);
    assert_eq!([read(layers[1].join("x")), read(layers[2].join("x"))], ["body", "body"]);

    let other = Sandbox::new();
    let store = other.store();
    store.unpack(&load(&store, &TestImage::new([Vec::new()]))).unwrap();
    let error = store.unpack(&load(&store, &TestImage::new([whole[..515].to_vec()]))).unwrap_err();
    assert_matches!(error, UnpackError::Layer { source: LayerError::Tar(TarError::Truncated { .. }), .. });
}

#[test]
#[ignore = "needs root"]
fn dot_dot_is_resolved_without_following_links() {
    let sandbox = Sandbox::new();
    let store = sandbox.store();
    let layer = Tar::new()
        .file("a/../b", "b")
        .hard_link("c", "x/y/../../b")
        .symlink("link", &sandbox.outside().display().to_string())
        .file("link/../outside/canary", "mine");

    let root = unpack(&store, [layer]).unwrap().remove(0);
    assert_eq!([read(root.join("b")), read(root.join("c")), read(root.join("outside/canary"))], ["b", "b", "mine"]);
    assert!(!root.join("a").exists());
    sandbox.assert_tidy();
}

#[test]
#[ignore = "needs root and tar"]
fn sparse_files_from_gnu_tar_are_unpacked() {
    // There are enough extents for a map of more than one block.
    let source = tempfile::tempdir().unwrap();
    let file = fs::File::create(source.path().join("holes")).unwrap();
    for number in 1..60 {
        file.write_all_at(format!("data {number}").as_bytes(), number << 16).unwrap();
    }
    file.set_len(8 << 20).unwrap();
    fs::write(source.path().join("after"), "after").unwrap();

    for version in ["0.0", "0.1", "1.0"] {
        let mut tar = Command::new("tar");
        tar.args(["--format=pax", "--sparse", "--sparse-version", version, "-cf", "-", "holes", "after"]);
        let layer = tar.current_dir(source.path()).output().unwrap().stdout;
        assert!(layer.windows(10).any(|part| part == b"GNU.sparse"), "{version}");

        let sandbox = Sandbox::new();
        let store = sandbox.store();
        let root = store.unpack(&load(&store, &TestImage::new([layer]))).unwrap().remove(0);
        assert!(read(root.join("holes")) == read(source.path().join("holes")), "{version}");
        assert!(fs::metadata(root.join("holes")).unwrap().blocks() * 512 < 8 << 20, "{version}");
        assert_eq!(read(root.join("after")), "after");
        assert_eq!(fs::read_dir(root).unwrap().count(), 2);
    }
}

#[test]
#[ignore = "needs root"]
fn sparse_files_are_limited_and_confined() {
    let hole = |tar: Tar, name: &str| {
        tar.pax("GNU.sparse.size", b"600000").pax("GNU.sparse.name", name.as_bytes()).file("placeholder", "")
    };
    assert_matches!(rejected(hole(Tar::new(), "../evil")), LayerError::Escape { .. });

    let limits = Limits { layer_bytes_max: 1 << 20, extension_bytes_max: 2048, ..Limits::default() };
    let error = rejected_with(hole(hole(Tar::new(), "a"), "b"), limits.clone());
    assert_matches!(error, LayerError::Tar(TarError::Size { .. }));

    let endless = Tar::new().pax("GNU.sparse.major", b"1").file("x", format!("999999\n{}", "0\n".repeat(5000)));
    let error = rejected_with(endless, limits);
    assert_matches!(error, LayerError::Tar(TarError::Extension { .. }));
}

#[test]
#[ignore = "needs root"]
fn acls_are_restored() {
    const ACCESS: &str = "system.posix_acl_access";
    const DEFAULT: &str = "system.posix_acl_default";
    // The same ACL as text and in the kernel's format, which has a version followed by tags, permissions and IDs.
    let text = b"user::rwx\nuser:7:r-x\ngroup::---\nmask::r-x\nother::---\n";
    let mut binary = vec![2, 0, 0, 0];
    for (tag, permissions, id) in [(1, 7, u32::MAX), (2, 5, 7), (4, 0, u32::MAX), (16, 5, u32::MAX), (32, 0, u32::MAX)]
    {
        binary.extend([tag, 0, permissions, 0]);
        binary.extend(id.to_le_bytes());
    }

    let lower = Tar::new()
        .xattr(ACCESS, &binary)
        .xattr(DEFAULT, &binary)
        .directory("d/", 0o750)
        .file("d/plain", "")
        .xattr(ACCESS, &binary)
        .file("binary", "")
        .pax("SCHILY.acl.access", text)
        .file("text", "")
        .xattr(ACCESS, b"invalid")
        .file("invalid", "");

    let sandbox = Sandbox::new();
    let layers = unpack(&sandbox.store(), [lower, Tar::new().file("d/new", "")]).unwrap();
    for (layer, path, name) in [(0, "binary", ACCESS), (0, "text", ACCESS), (0, "d", DEFAULT), (1, "d", ACCESS)] {
        assert_eq!(xattr(&layers[layer].join(path), name).as_ref(), Some(&binary), "{layer} {path} {name}");
    }
    for (layer, path) in [(0, "d/plain"), (0, "invalid"), (1, "d/new")] {
        assert_eq!(xattr(&layers[layer].join(path), ACCESS), None, "{path}");
    }
}
