//! Our declarations of RocksDB's C interface are those of its header, whatever release is linked.

use std::io::Write;
use std::process::{Command, Stdio};

const DECLARATIONS: &str = include_str!("../../src/rocksdb/ffi.rs");

/// A type of Rust's as C writes it.
fn in_c(rust: &str) -> String {
    if let Some(target) = rust.strip_prefix("*mut ") {
        return format!("{}*", in_c(target));
    }
    if let Some(target) = rust.strip_prefix("*const ") {
        return format!("const {}*", in_c(target));
    }
    let c = match rust {
        "c_char" => "char",
        "c_uchar" => "unsigned char",
        "c_int" => "int",
        "c_void" | "" => "void",
        "u64" => "uint64_t",
        "usize" => "size_t",
        rocksdb => rocksdb,
    };
    c.to_owned()
}

/// `pub fn name(argument: type, …) -> type;` as C declares it.
fn declaration(line: &str) -> Option<String> {
    let line = line.trim().strip_prefix("pub ")?;
    let line = line.strip_prefix("safe ").unwrap_or(line).strip_prefix("fn ")?;
    let (name, rest) = line.split_once('(')?;
    let (arguments, result) = rest.strip_suffix(';')?.split_once(')')?;
    let types = arguments.split(", ").map(|argument| {
        let (_, rust) = argument.split_once(": ").unwrap_or_default();
        in_c(rust)
    });
    let types = types.collect::<Vec<_>>().join(", ");
    let result = in_c(result.strip_prefix(" -> ").unwrap_or_default());
    // Asking for the type first finds what the header lacks.
    Some(format!(
        "typedef __typeof__({name}) {name}_of_the_header;\nextern {result} {name}({types});"
    ))
}

/// Has the compiler read the header and then `declarations`, which must not contradict it; what it said against them.
fn compile(declarations: &str) -> Result<(), String> {
    let mut command = Command::new("cc");
    let include = env!("DROVER_ROCKSDB_INCLUDE");
    if !include.is_empty() {
        command.arg("-I").arg(include);
    }
    let mut compiler = command
        .args(["-fsyntax-only", "-x", "c", "-"])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let source = format!("#include <rocksdb/c.h>\n{declarations}");
    compiler
        .stdin
        .take()
        .unwrap()
        .write_all(source.as_bytes())
        .unwrap();
    let output = compiler.wait_with_output().unwrap();
    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

#[test]
fn every_declaration_is_the_headers() {
    let all: Vec<_> = DECLARATIONS.lines().filter_map(declaration).collect();
    assert_eq!(all.len(), DECLARATIONS.matches("fn rocksdb_").count());
    compile(&all.join("\n")).unwrap();
}

#[test]
fn a_declaration_that_differs_is_noticed() {
    let lines = [
        "pub fn rocksdb_flush_wal(db: *mut rocksdb_t, sync: c_int, errptr: *mut *mut c_char);",
        "pub fn rocksdb_close(db: *const rocksdb_t);",
        "pub fn rocksdb_flush_everything(db: *mut rocksdb_t);",
    ];
    for line in lines {
        assert!(compile(&declaration(line).unwrap()).is_err(), "{line}");
    }
}
