//! Compares copies with their source, through the archives that GNU tar makes of both.

use std::process::Command;

use super::*;
use crate::volumes::Volumes;

fn shell(directory: &Path, script: &str) -> Vec<u8> {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

fn archive(directory: &Path) -> Vec<u8> {
    let options = "--format=posix --sort=name --xattrs --pax-option=delete=atime,delete=ctime";
    shell(directory, &format!("tar {options} -cf - ."))
}

#[tokio::test]
async fn copy_has_every_change_since_the_first_pass() {
    let top = tempfile::tempdir().unwrap();
    let staging = Arc::new(Staging::create(&Volumes::open(top.path().join("volumes")).unwrap()).unwrap());
    let [source, copy] = ["source", "copy"].map(|name| top.path().join(name));
    shell(
        top.path(),
        "mkdir -p copy source/folder/below; cd source
        for name in same rewritten removed renamed restricted linked swapped folder/below/file; do
            echo $name > $name
        done
        truncate -s 9M sparse; head -c 5000000 /dev/urandom >> sparse; truncate -s 20M sparse
        ln same twin; ln -s / outside; mkfifo pipe; chmod 2750 folder",
    );
    std::thread::sleep(Duration::from_secs(SETTLED_SECONDS.cast_unsigned()));

    let name = VolumeName::new("data").unwrap();
    let mut mirror = Mirror::new(&staging, &name, source.clone(), CancellationToken::new()).unwrap();
    mirror.prepare().unwrap();
    let is_trusted = TRUSTED.contains(&nix::sys::statfs::statfs(&source).unwrap().filesystem_type());
    assert_eq!(mirror.files.len(), if is_trusted { 9 } else { 0 });

    shell(
        &source,
        "cp -p rewritten time; printf R | dd of=rewritten conv=notrunc status=none; touch -r time rewritten
        rm removed; echo new > new; mv renamed folder; mv folder moved; chmod 600 restricted; ln linked moved/link
        rm swapped; ln -s same swapped; : > empty",
    );
    mirror.complete().unwrap();
    let expected = archive(&source);

    shell(&source, "echo later > same; rm -r moved");
    mirror.assemble(&copy).unwrap();
    assert!(archive(&copy) == expected, "{}", String::from_utf8_lossy(&shell(&copy, "ls -lR")));
    assert!(copy.join("sparse").metadata().unwrap().blocks() * 512 < 6_000_000);
}
