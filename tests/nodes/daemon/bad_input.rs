//! Tests a daemon that lacks privileges, a port or a directory, or that receives garbage on its ports.

use std::fs;
use std::io::Write;
use std::net::{TcpStream, UdpSocket};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::support::{Lab, PROGRAM, as_nobody, inside, text, until};

pub(crate) fn up_requires_root(_lab: &mut Lab) -> Result<()> {
    let printed = text(&as_nobody(&["--socket", "/nonexistent/socket", "up", "--data-dir", "/nonexistent/data"])?);
    ensure!(printed.contains("root"), "{printed}");
    Ok(())
}

pub(crate) fn garbage_on_ports_is_ignored(lab: &mut Lab) -> Result<()> {
    let before = lab.nodes[0].pid()?;
    inside(&lab.nodes[1].namespace, || -> Result<()> {
        let noise: Vec<u8> = (0..4096_u32).map(|number| (number.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
        let socket = UdpSocket::bind("198.18.106.2:0")?;
        for round in 0..200 {
            socket.send_to(&noise[round..round + 1200], "198.18.106.1:7946")?;
            // Send a QUIC long header, alternating between an unknown version and the real version.
            let mut long = noise[..1200].to_vec();
            long[..5].copy_from_slice(&[0xc0, 0, 0, 0, (round % 2) as u8]);
            socket.send_to(&long, "198.18.106.1:7946")?;
        }
        for round in 0..30 {
            let mut stream = TcpStream::connect("198.18.106.1:7946")?;
            // The node may close the connection as soon as it sees invalid data.
            let _ = stream.write_all(match round % 3 {
                0 => &noise,
                1 => b"GET / HTTP/1.1\r\n\r\n",
                _ => b"\x16\x03\x01\xff\xff\x01\xff\xff\xff",
            });
        }
        Ok(())
    })??;

    inside(&lab.nodes[0].namespace, || -> Result<()> {
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        for length in 0..600 {
            socket.send_to(&vec![length as u8; length], "127.0.0.1:7953")?;
        }
        for _ in 0..10 {
            let _ = TcpStream::connect("127.0.0.1:7953")?.write_all(&[0xff; 900]);
        }
        Ok(())
    })??;
    ensure!(lab.nodes[0].pid()? == before, "the node was restarted");
    ensure!(
        crate::support::dns::ask(&lab.nodes[0], "web.shoal.internal")?.addresses.len() == 3,
        "the service name no longer resolves"
    );
    until("all nodes are ready", || {
        let printed = lab.ok("node ls")?;
        ensure!(printed.matches("Ready").count() == 3, "{printed}");
        Ok(())
    })
}

pub(crate) fn socket_or_directory_in_use_is_reported(lab: &mut Lab) -> Result<()> {
    let node = &lab.nodes[0];
    let socket = node.socket().display().to_string();
    let data = node.directory.join("data").display().to_string();
    let elsewhere = node.directory.with_file_name("elsewhere");
    let cases = [
        (socket.clone(), elsewhere.join("data").display().to_string(), socket),
        (elsewhere.join("s").display().to_string(), data.clone(), data),
    ];
    fs::create_dir_all(&elsewhere)?;

    for (socket, data, named) in cases {
        let output = Command::new(PROGRAM)
            .args([
                "--socket",
                &socket,
                "up",
                "--data-dir",
                &data,
                "--listen",
                "127.0.0.1:0",
                "--dns-listen",
                "127.0.0.1:0",
            ])
            .stdin(Stdio::null())
            .output()?;
        let printed = text(&output);
        ensure!(!output.status.success() && printed.contains(&named), "the error does not mention {named}: {printed}");
    }

    lab.ok("node ls")?;
    Ok(())
}

pub(crate) fn port_in_use_is_reported(lab: &mut Lab) -> Result<()> {
    let outsider = lab.up(0, "portless", &["--listen", "198.18.106.1:7946"])?;
    until("the daemon exits", || lab.ended(&outsider)?.context("the daemon is still running").map(drop))?;
    ensure!(outsider.log().contains("198.18.106.1:7946"), "{}", outsider.log());
    ensure!(outsider.log().contains("in use"), "{}", outsider.log());
    Ok(())
}
