//! Entry point of the `aikv` binary. Startup is implemented in the library's `startup` module.

fn main() -> std::process::ExitCode {
    aikv::main()
}
