//! Backups to a real S3 server, `rclone serve s3`, behind a proxy that breaks connections.
//! `AIKV_TEST_MINIO` names a MinIO binary to use instead.

use super::{Shell, backup_line, digest, send, start, start_with_large_key};
use aikv_testkit::port::free_port;
use aikv_testkit::{ServerProcess, reference, signal, wait_until};
use std::io::{self, Read};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

const LOCATION: &str = "s3://bucket/my/backups";

/// An action for the next connection that carries a megabyte in one direction. That connection is then cut.
type Fault = Arc<Mutex<Option<Box<dyn FnOnce() + Send>>>>;

fn forward(mut from: TcpStream, mut to: TcpStream, fault: &Fault) {
    to.set_nodelay(true).unwrap();
    // `dyn` keeps `copy` from using splice, which delays short messages.
    while io::copy(&mut (&mut from as &mut dyn Read).take(1 << 20), &mut to)
        .is_ok_and(|bytes| bytes == 1 << 20)
    {
        if let Some(action) = fault.lock().unwrap().take() {
            action();
            break;
        }
    }
    let _already_closed = [from, to].map(|stream| stream.shutdown(Shutdown::Both));
}

fn minio() -> Option<String> {
    std::env::var("AIKV_TEST_MINIO").ok()
}

/// Starts a server that keeps its objects in `store`, and makes the shell use it.
fn start_store(shell: &mut Shell, fault: &Fault) -> ServerProcess {
    let (port, proxy, fault) = (free_port(), TcpListener::bind("127.0.0.1:0").unwrap(), Arc::clone(fault));
    let server = match minio() {
        Some(minio) => format!(
            "env MINIO_ROOT_USER=test MINIO_ROOT_PASSWORD=password MINIO_UPDATE=off MINIO_BROWSER=off \
             MINIO_CALLHOME_ENABLE=off HOME=. '{minio}' server store --address"
        ),
        None => format!(
            "'{}' serve s3 store --config '' --auth-key test,password --dir-cache-time 20ms --addr",
            reference("rclone")
        ),
    };
    let line = format!("mkdir -p store/bucket; exec {server} 127.0.0.1:{port}");
    let store = ServerProcess::spawn(&mut shell.command(&line), shell.dir.path(), port);
    wait_until("the S3 server", || TcpStream::connect(("127.0.0.1", port)).is_ok());
    let url = format!("http://{}", proxy.local_addr().unwrap());
    let variables = [
        ("AWS_ENDPOINT_URL", &*url),
        ("AWS_ACCESS_KEY_ID", "test"),
        ("AWS_SECRET_ACCESS_KEY", "password"),
        ("AWS_MAX_ATTEMPTS", "3"),
    ];
    shell.variables.extend(variables.map(|(name, value)| (name, value.to_owned())));
    std::thread::spawn(move || {
        for client in proxy.incoming().flatten() {
            let Ok(server) = TcpStream::connect(("127.0.0.1", port)) else { return };
            for (from, to) in [(&client, &server), (&server, &client)] {
                let (from, to, fault) =
                    (from.try_clone().unwrap(), to.try_clone().unwrap(), Arc::clone(&fault));
                std::thread::spawn(move || forward(from, to, &fault));
            }
        }
    });
    wait_until("a listing", || shell.run("aikv backups s3://missing 2>&1 || true").contains("NoSuchBucket"));
    store
}

#[test]
#[ignore = "needs rclone"]
fn transfers_are_retried_and_a_dying_store_keeps_the_earlier_backup() {
    let (mut shell, fault, server) = (Shell::new(), Fault::default(), start_with_large_key());
    let store = start_store(&mut shell, &fault);
    let inject = |action: Box<dyn FnOnce() + Send>| assert!(fault.lock().unwrap().replace(action).is_none());
    let line = backup_line(server.port, &format!("{LOCATION} --keep 1"));
    inject(Box::new(|| {}));
    shell.run(&line);
    let (earlier, recorded) = (shell.list(LOCATION), server.connect().info("last_backup_time"));

    let pid = store.child.id();
    inject(Box::new(move || signal(pid, libc::SIGKILL)));
    shell.fails(&line, "3 attempts");
    assert_eq!(server.connect().info("last_backup_time"), recorded);
    let _store = start_store(&mut shell, &fault);
    assert_eq!(shell.list(LOCATION), earlier);

    inject(Box::new(|| {}));
    assert_eq!(digest(&shell.restore(LOCATION)), digest(&server));
    assert!(fault.lock().unwrap().is_none());
}

#[test]
#[ignore = "needs rclone"]
fn wrong_credentials_and_damaged_objects_are_reported() {
    let (mut shell, server, target) = (Shell::new(), start(""), start(""));
    let line = backup_line(server.port, &format!("{LOCATION} --keep 1"));
    shell.fails(&line, "needs AWS_ACCESS_KEY_ID");
    let _store = start_store(&mut shell, &Fault::default());
    shell.fails(&format!("AWS_SECRET_ACCESS_KEY=wrong {line}"), "SignatureDoesNotMatch");
    shell.fails(&backup_line(server.port, "s3://missing"), "NoSuchBucket");
    shell.run(&line);
    send(&server, "SET key value");
    shell.run(&line);
    let [name] = &shell.list(LOCATION)[..] else { panic!("expected one backup") };
    shell.run(&format!("aikv import {LOCATION}/{name} --to 127.0.0.1:{}", target.port));
    assert_eq!(digest(&target), digest(&server));
    // Only rclone keeps objects as plain files.
    if minio().is_none() {
        shell.run("find store -type d -empty -delete");
        shell.assert_damage_changes_nothing(LOCATION, "store/bucket/my/backups");
    }
}
