//! Generates the content of the module `rpc` from the services' methods and their option `operation`.

use std::fmt::Write;

use heck::{ToShoutySnakeCase, ToSnakeCase, ToUpperCamelCase};
use protox::prost_reflect::{DescriptorPool, MethodDescriptor, Value};

use crate::Result;
use crate::options::Options;

pub fn generate(pool: &DescriptorPool) -> Result<String> {
    let [
        mut code,
        mut all,
        mut unary,
        mut scopes,
        mut commands,
        mut dry_runs,
    ] = [const { String::new() }; 6];
    for method in methods(pool, "Controller")? {
        let name = method.name();
        let operation = Options::of("operation", name, &method.options())?;
        code += &marker(&method, &operation)?;
        write!(all, "{name}::METHOD, ")?;
        if !method.is_client_streaming() && !method.is_server_streaming() {
            write!(unary, "{name} {}, ", name.to_snake_case())?;
        }
        match operation.word("scope").as_str() {
            "CUSTOM" => {}
            "VM" if has_field(&method, "vm") => write!(scopes, "{name} (vm vm) ")?,
            "VM" => write!(scopes, "{name} (vm name) ")?,
            scope => write!(scopes, "{name} ({}) ", scope.to_lowercase())?,
        }
        if operation.get("command", Value::as_bool) {
            write!(commands, "{name} ")?;
        }
        if operation.get("dry_run", Value::as_bool) {
            write!(dry_runs, "{name} ")?;
        }
    }
    writeln!(code, "/// All methods of the service `Controller`.")?;
    writeln!(code, "pub const METHODS: &[Method] = &[{all}];")?;
    for (name, rows, what) in [
        (
            "unary_methods",
            unary,
            "`Marker method_name,` for each method without a stream",
        ),
        (
            "method_scopes",
            scopes,
            "`Marker (scope)` for each method whose scope is not `CUSTOM`",
        ),
        (
            "command_methods",
            commands,
            "`Marker` for each method with the option `command`",
        ),
        (
            "dry_run_methods",
            dry_runs,
            "`Marker` for each method with the option `dry_run`",
        ),
    ] {
        writeln!(code, "/// Calls a macro with {what}.\n#[macro_export]")?;
        writeln!(
            code,
            "macro_rules! {name} {{ ($then:ident) => {{ $then! {{ {rows} }} }}; }}"
        )?;
    }
    writeln!(code, "/// The paths of the service `Fleet`.\npub mod fleet {{")?;
    for method in methods(pool, "Fleet")? {
        let (name, path) = (method.name(), path(&method));
        writeln!(
            code,
            "/// `{name}`\npub const {}: &str = {path:?};",
            name.to_shouty_snake_case()
        )?;
    }
    Ok(code + "}\n")
}

pub fn methods(pool: &DescriptorPool, service: &str) -> Result<Vec<MethodDescriptor>> {
    let found = pool.get_service_by_name(&format!("drover.v1.{service}"));
    Ok(found.ok_or(format!("no service {service}"))?.methods().collect())
}

pub fn path(method: &MethodDescriptor) -> String {
    format!("/{}/{}", method.parent_service().full_name(), method.name())
}

fn has_field(method: &MethodDescriptor, name: &str) -> bool {
    method.input().get_field_by_name(name).is_some()
}

/// The method's type, and its implementation of `Rpc`.
fn marker(method: &MethodDescriptor, operation: &Options) -> Result<String> {
    let (name, path) = (method.name(), path(method));
    let who = match operation.word("who").as_str() {
        "ANYBODY" => "Who::Anybody".to_owned(),
        "CONTROLLERS" => "Who::Controllers".to_owned(),
        "NOBODY" => return Err(format!("the option (operation) of {name} lacks `who`").into()),
        role => format!("Who::Role(v1::Role::{})", role.to_upper_camel_case()),
    };
    let is_change = operation.get("change", Value::as_bool) || operation.get("command", Value::as_bool);
    let has_dry_run = operation.get("dry_run", Value::as_bool);
    if has_dry_run && !is_change {
        return Err(format!("{name} has `dry_run`, but is no change").into());
    }
    let mut functions = String::new();
    if is_change && !method.is_client_streaming() {
        functions += "fn request_id(request: &mut Self::Request) -> Option<&mut String> { Some(&mut request.request_id) }";
    }
    if is_change {
        if method.output().get_field_by_name("side_effects").is_none() {
            let remedy = "add `repeated SideEffect side_effects = 900;`";
            return Err(format!("{name} is a change, but its response has no side effects: {remedy}").into());
        }
        functions += "fn side_effects(response: &mut Self::Response) -> Option<&mut Vec<v1::SideEffect>> { Some(&mut response.side_effects) }";
    }
    if has_field(method, "allow_stale") {
        functions += "fn allows_stale(request: &Self::Request) -> bool { request.allow_stale }";
    }
    if has_field(method, "wait_ms") {
        functions += "fn wait_ms(request: &Self::Request) -> u32 { request.wait_ms }";
    }
    let [request, response] =
        [method.input(), method.output()].map(|message| message.name().to_upper_camel_case());
    Ok(format!(
        "/// The method `{name}`.
        pub struct {name};
        impl Rpc for {name} {{
            const METHOD: Method = Method {{ name: {name:?}, path: {path:?}, who: {who}, is_change: {is_change}, has_dry_run: {has_dry_run} }};
            type Request = v1::{request};
            type Response = v1::{response};
            {functions}
        }}\n"
    ))
}
