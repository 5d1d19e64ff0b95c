//! The `aikv` binary. It is the only crate that contains the commit, and so the only one that each commit
//! recompiles. The server is the library in this directory, and `aikv-tools` has the command line.

fn main() -> std::process::ExitCode {
    // The Dockerfile replaces the marked text in the finished binary, so it must not be folded into the code.
    let marked = std::hint::black_box(concat!("aikv-commit=", env!("AIKV_GIT_SHA1")));
    aikv_tools::main(marked.trim_start_matches("aikv-commit="))
}
