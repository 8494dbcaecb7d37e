//! Lists the names, numbers and types in the .proto files. As a build script it shares the compiled protox with `drover-proto`.

mod levels;

use std::path::{Path, PathBuf};
use std::{env, fs};

use protox::prost_reflect::{DescriptorPool, FieldDescriptor, Kind};

const PROTOS: &str = "../../proto/proto";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed={PROTOS}");
    let mut compiler = protox::Compiler::new([PROTOS])?;
    for file in fs::read_dir(Path::new(PROTOS).join("drover/v1"))? {
        let path = file?.path();
        if path.extension().is_some_and(|extension| extension == "proto") {
            compiler.open_file(path)?;
        }
    }
    let (pool, out) = (compiler.descriptor_pool(), PathBuf::from(env::var("OUT_DIR")?));
    fs::write(out.join("field_levels.txt"), levels::items(&pool).join("\n"))?;
    fs::write(out.join("samples.rs"), levels::samples(&pool))?;
    let mut items = items(&pool);
    items.retain(|item| !item.starts_with("google."));
    let text = items.join("\n").replace("drover.v1.", "");
    Ok(fs::write(out.join("protobuf.txt"), text)?)
}

fn items(pool: &DescriptorPool) -> Vec<String> {
    let mut items = Vec::new();
    for message in pool.all_messages() {
        items.push(message.full_name().to_owned());
        items.extend(message.fields().map(|field| field_item(&field)));
    }
    for of in pool.all_enums() {
        items.extend(
            of.values()
                .map(|value| format!("{}.{} = {}", of.full_name(), value.name(), value.number())),
        );
    }
    for service in pool.services() {
        let stream = |is_stream| if is_stream { "stream " } else { "" };
        items.extend(service.methods().map(|method| {
            format!(
                "{}({}{}) returns {}{}",
                method.full_name(),
                stream(method.is_client_streaming()),
                method.input().full_name(),
                stream(method.is_server_streaming()),
                method.output().full_name()
            )
        }));
    }
    items
}

fn field_item(field: &FieldDescriptor) -> String {
    let label = match field.containing_oneof() {
        _ if field.field_descriptor_proto().proto3_optional() => "optional ".to_owned(),
        Some(oneof) => format!("oneof {} ", oneof.name()),
        None if field.is_list() || field.is_map() => "repeated ".to_owned(),
        None => String::new(),
    };
    let kind = match field.kind() {
        Kind::Message(message) => message.full_name().to_owned(),
        Kind::Enum(of) => of.full_name().to_owned(),
        scalar => format!("{scalar:?}"),
    };
    format!("{} = {}: {label}{kind}", field.full_name(), field.number())
}
