//! Exports the simulator's `getrandom`: the crate of that name looks the function up at run time.

fn main() {
    println!("cargo::rustc-link-arg-bins=-Wl,--export-dynamic-symbol=getrandom");
}
