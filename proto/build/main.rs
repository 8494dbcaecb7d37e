//! Compiles the .proto files with protox, so no protoc is needed, and generates the code for their options.

mod commands;
mod imports;
mod levels;
mod messages;
mod methods;
mod options;
mod unary;

use std::path::PathBuf;
use std::{env, fs};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The large fields of `CommandResponse`. Unoptimised code keeps several copies of a response in each stack frame.
const BOXED: [&str; 7] = [
    "host",
    "maintenance_run",
    "maintenance_schedule_change",
    "migration",
    "snapshot",
    "vm",
    "volume",
];

fn main() -> Result<()> {
    println!("cargo:rerun-if-changed=proto");
    let files = [
        "access",
        "alert",
        "backup",
        "backup_state",
        "backup_work",
        "ceph",
        "common",
        "controller",
        "fleet",
        "keeper",
        "links",
        "load",
        "notice",
        "notify",
        "operation",
        "screen",
        "side_effect",
        "vmm",
        "save",
        "state",
        "raft",
        "witness",
    ]
    .map(|name| format!("proto/drover/v1/{name}.proto"));
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler
        .include_source_info(true)
        .include_imports(true)
        .open_files(files)?;
    let (pool, out) = (compiler.descriptor_pool(), PathBuf::from(env::var("OUT_DIR")?));
    imports::check(&pool)?;
    fs::write(out.join("methods.rs"), methods::generate(&pool)?)?;
    fs::write(out.join("commands.rs"), commands::generate(&pool)?)?;
    fs::write(out.join("levels.rs"), levels::generate(&pool)?)?;
    fs::write(out.join("messages.rs"), messages::generate(&pool)?)?;
    // prost-build stops packing a repeated field that has any option. That would change the length of log entries, by which
    // controllers recognize unknown fields.
    let mut descriptors = compiler.file_descriptor_set();
    let files = descriptors.file.iter_mut();
    let mut pending: Vec<_> = files.flat_map(|file| &mut file.message_type).collect();
    while let Some(message) = pending.pop() {
        pending.extend(&mut message.nested_type);
        for options in message.field.iter_mut().flat_map(|field| &mut field.options) {
            options.packed.get_or_insert(true);
        }
    }
    let builder = BOXED
        .iter()
        .fold(tonic_prost_build::configure(), |builder, name| {
            builder.boxed(format!(".drover.v1.CommandResponse.{name}"))
        });
    // Messages that may hold secrets have a custom `Debug`: see src/secrets.rs.
    builder
        .skip_debug([
            "drover.v1.AddBackupStoreRequest",
            "drover.v1.Authority",
            "drover.v1.Backup",
            "drover.v1.BackupCredentials",
            "drover.v1.BmcLogin",
            "drover.v1.CallCephRequest",
            "drover.v1.CephClient",
            "drover.v1.CephIdentity",
            "drover.v1.ChangePasswordRequest",
            "drover.v1.ChangeUserRequest",
            "drover.v1.CloudInit",
            "drover.v1.CloudSeed",
            "drover.v1.CreateJoinTokenRequest",
            "drover.v1.CreateToken",
            "drover.v1.CreateTokenRequest",
            "drover.v1.CreateUserRequest",
            "drover.v1.CreatedJoinToken",
            "drover.v1.CreatedToken",
            "drover.v1.GuestCrash",
            "drover.v1.JoinClusterRequest",
            "drover.v1.JoinToken",
            "drover.v1.LogInRequest",
            "drover.v1.NotifyCredentials",
            "drover.v1.NotifyTarget",
            "drover.v1.RepositoryAccess",
            "drover.v1.RestoreClusterRequest",
            "drover.v1.SendKeysRequest",
            "drover.v1.SetHostBmcRequest",
            "drover.v1.SetNotifyTargetRequest",
            "drover.v1.StoredBackupStore",
            "drover.v1.Token",
            "drover.v1.User",
        ])
        .compile_fds(descriptors)?;
    let generated = out.join("drover.v1.rs");
    fs::write(
        &generated,
        unary::rewrite(&pool, fs::read_to_string(&generated)?)?,
    )?;
    Ok(())
}
