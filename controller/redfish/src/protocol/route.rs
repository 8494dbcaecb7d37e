//! The paths of the service, and their methods.

use axum::http::Method;
use percent_encoding::percent_decode_str;

use super::schema;

pub(crate) const ROOT: &str = "/redfish/v1";
pub(crate) const SYSTEMS: &str = "/redfish/v1/Systems";
pub(crate) const MANAGERS: &str = "/redfish/v1/Managers";
pub(crate) const MANAGER: &str = "/redfish/v1/Managers/cluster";
pub(crate) const SESSION_SERVICE: &str = "/redfish/v1/SessionService";
pub(crate) const SESSIONS: &str = "/redfish/v1/SessionService/Sessions";
pub(crate) const ACCOUNT_SERVICE: &str = "/redfish/v1/AccountService";
pub(crate) const ACCOUNTS: &str = "/redfish/v1/AccountService/Accounts";
pub(crate) const ROLES: &str = "/redfish/v1/AccountService/Roles";
pub(crate) const TASK_SERVICE: &str = "/redfish/v1/TaskService";
pub(crate) const TASKS: &str = "/redfish/v1/TaskService/Tasks";
pub(crate) const TASK_MONITORS: &str = "/redfish/v1/TaskService/TaskMonitors";
pub(crate) const EVENT_SERVICE: &str = "/redfish/v1/EventService";
pub(crate) const EVENT_STREAM: &str = "/redfish/v1/EventService/SSE";
/// The prefix of a host's system id. It cannot clash with VM names, which have no dot.
pub(crate) const HOST_PREFIX: &str = "host.";

pub(crate) fn vm_uri(name: &str) -> String {
    format!("{SYSTEMS}/{name}")
}

pub(crate) fn host_uri(name: &str) -> String {
    format!("{SYSTEMS}/{HOST_PREFIX}{name}")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route<'a> {
    Versions,
    Root,
    ServiceDocument,
    Metadata,
    /// An OEM schema file, with its content.
    Schema(&'static str),
    Systems,
    Vm(&'a str, VmPart<'a>),
    Host(&'a str),
    Drain(&'a str),
    Restore(&'a str),
    Managers,
    Manager,
    SessionService,
    Sessions,
    Session(&'a str),
    AccountService,
    Accounts,
    Account(&'a str),
    Roles,
    Role(&'a str),
    TaskService,
    Tasks,
    Task(&'a str),
    SubTasks(&'a str),
    TaskMonitor(&'a str),
    EventService,
    EventStream,
}

/// A VM's system resource, or one of its sub-resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VmPart<'a> {
    System,
    /// A device collection, or a single device if an id is given.
    Devices(DeviceKind, Option<&'a str>),
    Reset,
    Migrate,
    InsertMedia,
    EjectMedia,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeviceKind {
    Processors,
    Memory,
    EthernetInterfaces,
    SimpleStorage,
    VirtualMedia,
}

impl DeviceKind {
    pub(crate) const ALL: [Self; 5] = [
        Self::Processors,
        Self::Memory,
        Self::EthernetInterfaces,
        Self::SimpleStorage,
        Self::VirtualMedia,
    ];

    /// The device kind's path segment, which is also the name of the system's link property.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Processors => "Processors",
            Self::Memory => "Memory",
            Self::EthernetInterfaces => "EthernetInterfaces",
            Self::SimpleStorage => "SimpleStorage",
            Self::VirtualMedia => "VirtualMedia",
        }
    }
}

/// The decoded segments of a path. Clients add slashes at the end, and some double them.
pub(crate) fn segments(path: &str) -> Vec<String> {
    let segments = path.split('/').filter(|segment| !segment.is_empty());
    segments
        .map(|segment| percent_decode_str(segment).decode_utf8_lossy().into_owned())
        .collect()
}

impl<'a> Route<'a> {
    pub(crate) fn parse(segments: &'a [String]) -> Option<Self> {
        let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
        let below_root = match segments[..] {
            ["redfish"] => return Some(Self::Versions),
            ["redfish", "v1", ..] => &segments[2..],
            _ => return None,
        };
        Some(match *below_root {
            [] => Self::Root,
            ["odata"] => Self::ServiceDocument,
            ["$metadata"] => Self::Metadata,
            ["Schemas", file] => Self::Schema(schema::oem_file(file)?),
            ["Systems"] => Self::Systems,
            ["Systems", id, ref rest @ ..] => match (id.strip_prefix(HOST_PREFIX), rest) {
                (Some(host), []) => Self::Host(host),
                (Some(host), ["Actions", "Oem", "DroverComputerSystem.Drain"]) => Self::Drain(host),
                (Some(host), ["Actions", "Oem", "DroverComputerSystem.Restore"]) => Self::Restore(host),
                (Some(_), _) => return None,
                (None, _) => Self::Vm(id, VmPart::parse(rest)?),
            },
            ["Managers"] => Self::Managers,
            ["Managers", "cluster"] => Self::Manager,
            ["SessionService"] => Self::SessionService,
            ["SessionService", "Sessions"] | ["SessionService", "Sessions", "Members"] => Self::Sessions,
            ["SessionService", "Sessions", id] => Self::Session(id),
            ["AccountService"] => Self::AccountService,
            ["AccountService", "Accounts"] | ["AccountService", "Accounts", "Members"] => Self::Accounts,
            ["AccountService", "Accounts", name] => Self::Account(name),
            ["AccountService", "Roles"] => Self::Roles,
            ["AccountService", "Roles", id] => Self::Role(id),
            ["TaskService"] => Self::TaskService,
            ["TaskService", "Tasks"] => Self::Tasks,
            ["TaskService", "Tasks", id] => Self::Task(id),
            ["TaskService", "Tasks", id, "SubTasks"] => Self::SubTasks(id),
            ["TaskService", "TaskMonitors", id] => Self::TaskMonitor(id),
            ["EventService"] => Self::EventService,
            ["EventService", "SSE"] => Self::EventStream,
            _ => return None,
        })
    }

    /// The value of the header `Allow`.
    pub(crate) fn methods(self) -> &'static str {
        match self {
            Self::Vm(_, VmPart::System) => "GET, HEAD, PATCH",
            Self::Vm(_, VmPart::Devices(..)) => "GET, HEAD",
            Self::Vm(..) | Self::Drain(_) | Self::Restore(_) => "POST",
            Self::Sessions | Self::Accounts => "GET, HEAD, POST",
            Self::Account(_) => "GET, HEAD, PATCH, DELETE",
            Self::Session(_) | Self::Task(_) | Self::TaskMonitor(_) => "GET, HEAD, DELETE",
            Self::EventStream => "GET",
            _ => "GET, HEAD",
        }
    }

    /// Whether the request needs no credentials.
    pub(crate) fn is_open(self, method: &Method) -> bool {
        match self {
            Self::Versions | Self::Root | Self::ServiceDocument | Self::Metadata | Self::Schema(_) => true,
            Self::Sessions => method == Method::POST,
            _ => false,
        }
    }
}

impl<'a> VmPart<'a> {
    fn parse(segments: &[&'a str]) -> Option<Self> {
        let kind = |name| DeviceKind::ALL.into_iter().find(|kind| kind.name() == name);
        Some(match *segments {
            [] => Self::System,
            ["Actions", "ComputerSystem.Reset"] => Self::Reset,
            ["Actions", "Oem", "DroverComputerSystem.Migrate"] => Self::Migrate,
            ["VirtualMedia", "Cd", "Actions", "VirtualMedia.InsertMedia"] => Self::InsertMedia,
            ["VirtualMedia", "Cd", "Actions", "VirtualMedia.EjectMedia"] => Self::EjectMedia,
            [name] => Self::Devices(kind(name)?, None),
            [name, id] => Self::Devices(kind(name)?, Some(id)),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(36),
            ..ProptestConfig::default()
        })]

        #[test]
        fn vm_and_host_uris_parse_to_distinct_routes(name in "[a-z0-9-]{1,63}|host", end in "/{0,2}") {
            let (of_vm, of_host) = (segments(&(vm_uri(&name) + &end)), segments(&(host_uri(&name) + &end)));
            prop_assert_eq!(Route::parse(&of_vm), Some(Route::Vm(&name, VmPart::System)));
            prop_assert_eq!(Route::parse(&of_host), Some(Route::Host(&name)));
        }

        #[test]
        fn reading_service_resources_requires_authentication(
            service in "Systems|Managers|SessionService|AccountService|TaskService|EventService",
            rest in r"(/|\.\.|%2e%2e|%2F|%ff|Sessions|Members|odata|redfish|v1|\PC){0,8}",
        ) {
            let segments = segments(&format!("{ROOT}/{service}/{rest}"));
            prop_assert!(Route::parse(&segments).is_none_or(|route| !route.is_open(&Method::GET)));
        }
    }
}
