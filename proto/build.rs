//! Compiles the .proto files with protox: no protoc is needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = [
        "access",
        "common",
        "controller",
        "fleet",
        "vmm",
        "save",
        "state",
        "raft",
    ]
    .map(|name| format!("proto/drover/v1/{name}.proto"));
    let descriptors = protox::compile(files, ["proto"])?;
    // What may hold secrets has a `Debug` of its own: see src/secrets.rs.
    tonic_prost_build::configure()
        .skip_debug([
            "drover.v1.Authority",
            "drover.v1.Backup",
            "drover.v1.BmcLogin",
            "drover.v1.ChangeUserRequest",
            "drover.v1.CloudInit",
            "drover.v1.CloudSeed",
            "drover.v1.CreateJoinTokenRequest",
            "drover.v1.CreateToken",
            "drover.v1.CreateTokenRequest",
            "drover.v1.CreateUserRequest",
            "drover.v1.CreatedJoinToken",
            "drover.v1.CreatedToken",
            "drover.v1.JoinClusterRequest",
            "drover.v1.JoinToken",
            "drover.v1.LogInRequest",
            "drover.v1.RestoreClusterRequest",
            "drover.v1.SetHostBmcRequest",
            "drover.v1.Token",
            "drover.v1.User",
        ])
        .compile_fds(descriptors)?;
    Ok(())
}
