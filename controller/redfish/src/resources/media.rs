//! The CD-ROM drive of a VM. Inserting a CD neither starts the VM nor changes its boot order.

use axum::http::StatusCode;
use axum::response::IntoResponse;
use drover_proto::Code;
use serde_json::{Value, json};

use super::vms::Found;
use crate::backend::Cd;
use crate::protocol::call::{Answer, Call};
use crate::protocol::fault::Fault;
use crate::protocol::input::words;
use crate::protocol::resource::{Resource, status};
use crate::protocol::schema;

const INSERT: &str = "VirtualMedia.InsertMedia";
const EJECT: &str = "VirtualMedia.EjectMedia";
/// Accepted transfer methods. The file is always copied, even if the client asks for `Stream`.
const METHODS: [(&str, ()); 2] = [("Upload", ()), ("Stream", ())];
/// Accepted transfer protocols. The URL's scheme determines the protocol used.
const PROTOCOLS: [(&str, ()); 2] = [("HTTP", ()), ("HTTPS", ())];

pub(super) fn drive(collection: &str, Found { vm, spec }: &Found) -> Resource {
    let uri = format!("{collection}/Cd");
    let name = Some(&spec.cdrom).filter(|name| !name.is_empty());
    let url = Some(&spec.cdrom_url).filter(|url| !url.is_empty());
    let has_problem = vm
        .devices
        .as_ref()
        .is_some_and(|devices| devices.cdrom_problem.is_some());
    let properties = json!({
        "MediaTypes": ["CD", "DVD"],
        "Inserted": name.is_some(),
        "Image": url.or(name),
        "ImageName": name,
        "ConnectedVia": if name.is_some() { "URI" } else { "NotConnected" },
        "WriteProtected": true,
        "Status": status("Enabled", if has_problem { "Critical" } else { "OK" }),
        "Actions": {
            "#VirtualMedia.InsertMedia": {
                "target": format!("{uri}/Actions/{INSERT}"),
                "TransferMethod@Redfish.AllowableValues": words(&METHODS),
                "TransferProtocolType@Redfish.AllowableValues": words(&PROTOCOLS),
            },
            "#VirtualMedia.EjectMedia": {"target": format!("{uri}/Actions/{EJECT}")},
        },
    });
    Resource::new(schema::MEDIUM, uri, "CD-ROM drive", properties)
}

/// Returns when the CD is in the drive, because sushy and Ansible wait for no task here.
pub(super) async fn insert(call: &Call<'_>, vm: &str) -> Answer {
    let mut parameters = call.parameters(INSERT)?;
    let image = parameters.text("Image")?.filter(|image| !image.is_empty());
    parameters.choice("TransferMethod", &METHODS)?;
    parameters.choice("TransferProtocolType", &PROTOCOLS)?;
    // A CD is read-only whatever the client asks for.
    parameters.flag("WriteProtected")?;
    let unsupported = |name, text: &str| {
        Err(Fault::invalid(
            "ActionParameterNotSupported",
            &[name, INSERT],
            text,
        ))
    };
    if parameters.flag("Inserted")? == Some(false) {
        return unsupported(
            "Inserted",
            "Inserted is false, expected true; use EjectMedia to empty the drive",
        );
    }
    for name in ["UserName", "Password"] {
        if parameters.text(name)?.is_some_and(|text| !text.is_empty()) {
            return unsupported(
                name,
                "downloads with credentials are not supported; use a public or a signed URL",
            );
        }
    }
    parameters.finish(&Value::Null)?;
    let image = image.ok_or_else(|| parameters.missing("Image"))?;
    // Treat a value with a slash as a URL, because image names cannot contain slashes.
    let cd = if image.contains('/') {
        Cd::Url(&image)
    } else {
        Cd::Image(&image)
    };
    match call.caller.change_cd(vm, cd).await {
        Ok(()) => Ok(StatusCode::NO_CONTENT.into_response()),
        Err(error) if error.field == "cdrom" && error.code != Code::DeviceMissing => Err(Fault::invalid(
            "ActionParameterValueError",
            &["Image", INSERT],
            error.to_string(),
        )),
        Err(error) => Err(error.into()),
    }
}

pub(super) async fn eject(call: &Call<'_>, vm: &str) -> Answer {
    call.parameters(EJECT)?.finish(&Value::Null)?;
    call.caller.change_cd(vm, Cd::None).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}
