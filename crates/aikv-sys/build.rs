//! Builds the C shim for `long double`, which Rust does not support.

fn main() {
    println!("cargo:rerun-if-changed=src/longdouble.c");
    cc::Build::new().file("src/longdouble.c").warnings(true).compile("aikv_longdouble");
}
