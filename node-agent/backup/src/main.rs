//! The program `drover-backup`.

fn main() {}
