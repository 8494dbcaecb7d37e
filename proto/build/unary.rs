//! Makes tonic's generated clients and servers use the module `unary`. Only function bodies change, so their interface stays.

use std::collections::BTreeSet;
use std::fmt::Write;

use heck::{ToSnakeCase, ToUpperCamelCase};
use protox::prost_reflect::{DescriptorPool, MethodDescriptor};

use crate::Result;
use crate::methods::path;

/// Rewrites the methods without streams in `code`, and appends the implementations of `Payload`.
pub fn rewrite(pool: &DescriptorPool, mut code: String) -> Result<String> {
    let mut payloads = BTreeSet::new();
    for service in pool.services() {
        let client = format!("pub mod {}_client ", service.name().to_snake_case());
        for method in service.methods() {
            payloads.extend(
                [method.input(), method.output()].map(|message| message.name().to_upper_camel_case()),
            );
            if method.is_client_streaming() || method.is_server_streaming() {
                continue;
            }
            let function = format!("pub async fn {}(", method.name().to_snake_case());
            replace_block(&mut code, &[&client, &function], &client_body(&method))?;
            replace_block(
                &mut code,
                &[&format!("{:?} =>", path(&method))],
                &server_arm(&method),
            )?;
        }
    }
    for name in payloads {
        writeln!(
            code,
            "impl crate::unary::Payload for {name} {{
                fn to_wire(&self) -> Vec<u8> {{ prost::Message::encode_to_vec(self) }}
                fn from_wire(bytes: &[u8]) -> std::result::Result<Self, prost::DecodeError> {{ prost::Message::decode(bytes) }}
            }}"
        )?;
    }
    Ok(code)
}

fn client_body(method: &MethodDescriptor) -> String {
    let (path, name, service) = (path(method), method.name(), method.parent_service().full_name());
    format!(
        "let request = crate::unary::encode_request(request.into_request());
        let method = GrpcMethod::new({service:?}, {name:?});
        crate::unary::decode_response(crate::unary::call(&mut self.inner, {path:?}, method, request).await)"
    )
}

fn server_arm(method: &MethodDescriptor) -> String {
    let function = method.name().to_snake_case();
    format!(
        "let grpc = tonic::server::Grpc::new(crate::unary::Encoded)
            .apply_compression_config(self.accept_compression_encodings, self.send_compression_encodings)
            .apply_max_message_size_config(self.max_decoding_message_size, self.max_encoding_message_size);
        crate::unary::Handler::new(self.inner.clone(), |service, request| T::{function}(service, request)).serve(grpc, req)"
    )
}

/// Finds the `landmarks` one after the other, and replaces the content of the next pair of braces.
fn replace_block(code: &mut String, landmarks: &[&str], content: &str) -> Result<()> {
    let unknown = || {
        format!(
            "tonic's generated code has no block after {landmarks:?}; adapt {} to it",
            file!()
        )
    };
    let mut start = 0;
    for landmark in landmarks.iter().chain(&["{"]) {
        start += code[start..].find(landmark).ok_or_else(unknown)? + landmark.len();
    }
    let mut depth = 1;
    let length = code[start..].bytes().position(|byte| {
        depth += i32::from(byte == b'{') - i32::from(byte == b'}');
        depth == 0
    });
    code.replace_range(start..start + length.ok_or_else(unknown)?, content);
    Ok(())
}
