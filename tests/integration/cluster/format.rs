//! A node refuses a directory whose format it does not read. `crate::stored` opens the other formats.

use crate::AIKV;
use crate::stored::oldest_node_dir;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("create a directory");
    for entry in fs::read_dir(from).expect("the directory exists").flatten() {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_dir(&from, &to);
        } else {
            fs::copy(&from, &to).expect("copy a file");
        }
    }
}

/// Returns the contents of all files below `dir`.
pub fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for path in fs::read_dir(dir).expect("the directory exists").flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            files.extend(read_files(&path));
        } else if !path.is_symlink() {
            files.insert(path.clone(), fs::read(&path).expect("read a file"));
        }
    }
    files
}

#[test]
fn directory_of_an_older_or_newer_format_is_rejected_and_left_unchanged() {
    for format in [4, 99] {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let node_dir = dir.path().join("cluster");
        copy_dir(&oldest_node_dir(), &node_dir);
        fs::write(node_dir.join("format"), format!("{format}\n")).expect("write the format file");
        let files = read_files(&node_dir);
        let mut command = Command::new(AIKV);
        command.args(["--cluster-enabled", "yes", "--port", &aikv_testkit::port::free_port().to_string()]);
        let output =
            command.arg("--dir").arg(dir.path()).current_dir(dir.path()).output().expect("run the server");
        let log = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        let reason = format!("cluster/format: the directory has format {format}");
        assert!(!output.status.success() && log.contains(&reason) && log.contains("aikv import"), "{log}");
        assert_eq!(read_files(&node_dir), files);
    }
}
