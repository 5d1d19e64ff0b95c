//! Compiles Lua 5.1 with the changes in `lua_user.h`.

fn main() {
    println!("cargo:rerun-if-changed=lua_user.h");
    println!("cargo:rerun-if-env-changed=CFLAGS");
    // `lua_src` has no method for compiler flags. The relative path is that of this crate.
    let flags = std::env::var("CFLAGS").unwrap_or_default() + " -I. -DLUA_USER_H=<lua_user.h>";
    // SAFETY: the build script has no other thread yet.
    unsafe { std::env::set_var("CFLAGS", flags) };
    // The interpreter is no faster at level 3.
    lua_src::Build::new().opt_level("2").build(lua_src::Lua51).print_cargo_metadata();
}
