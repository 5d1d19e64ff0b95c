//! Records the Git commit from which the binary is built.

use std::process::Command;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");

    // Only release builds embed the commit, so that a commit does not trigger a debug rebuild. A build
    // from a source archive has no commit.
    let release = std::env::var("PROFILE").is_ok_and(|profile| profile == "release");
    let commit = if release { git(&["rev-parse", "--short=8", "HEAD"]) } else { None };
    if let Some(log) = git(&["rev-parse", "--git-path", "logs/HEAD"]).filter(|_| commit.is_some()) {
        println!("cargo:rerun-if-changed={log}");
    }
    println!("cargo:rustc-env=AIKV_GIT_SHA1={}", commit.as_deref().unwrap_or("00000000"));
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
