//! The schemas of all resources, and the `$metadata` document that lists them.

use std::fmt::Write;

const DMTF: &str = "http://redfish.dmtf.org/schemas/v1";

#[derive(Clone, Copy, Debug)]
pub(crate) struct Schema {
    name: &'static str,
    /// The schema version; `None` for collections.
    version: Option<&'static str>,
}

macro_rules! schemas {
    ($($constant:ident = $name:literal $version:expr;)*) => {
        $(pub(crate) const $constant: Schema = Schema { name: $name, version: $version };)*
        const ALL: &[Schema] = &[$($constant),*];
    };
}

schemas! {
    ACCOUNT = "ManagerAccount" Some("v1_10_0");
    ACCOUNTS = "ManagerAccountCollection" None;
    ACCOUNT_SERVICE = "AccountService" Some("v1_13_0");
    EVENT = "Event" Some("v1_7_0");
    EVENT_SERVICE = "EventService" Some("v1_10_0");
    MANAGER = "Manager" Some("v1_19_0");
    MANAGERS = "ManagerCollection" None;
    MEDIA = "VirtualMediaCollection" None;
    MEDIUM = "VirtualMedia" Some("v1_6_0");
    MEMORIES = "MemoryCollection" None;
    MEMORY = "Memory" Some("v1_17_0");
    MESSAGE = "Message" Some("v1_1_0");
    NIC = "EthernetInterface" Some("v1_9_0");
    NICS = "EthernetInterfaceCollection" None;
    PROCESSOR = "Processor" Some("v1_18_0");
    PROCESSORS = "ProcessorCollection" None;
    ROLE = "Role" Some("v1_3_0");
    ROLES = "RoleCollection" None;
    SERVICE_ROOT = "ServiceRoot" Some("v1_15_0");
    SESSION = "Session" Some("v1_6_0");
    SESSIONS = "SessionCollection" None;
    SESSION_SERVICE = "SessionService" Some("v1_2_0");
    STORAGE = "SimpleStorage" Some("v1_3_0");
    STORAGES = "SimpleStorageCollection" None;
    SYSTEM = "ComputerSystem" Some("v1_21_0");
    SYSTEMS = "ComputerSystemCollection" None;
    TASK = "Task" Some("v1_7_0");
    TASKS = "TaskCollection" None;
    TASK_SERVICE = "TaskService" Some("v1_2_0");
}

/// Our own schemas, by name.
const OEM: [(&str, &str); 2] = [
    (
        "DroverComputerSystem",
        include_str!("../../schemas/DroverComputerSystem_v1.xml"),
    ),
    ("DroverTask", include_str!("../../schemas/DroverTask_v1.xml")),
];

/// The content of one of our own schema files.
pub(crate) fn oem_file(file: &str) -> Option<&'static str> {
    let found = OEM
        .into_iter()
        .find(|(name, _)| file.strip_suffix("_v1.xml") == Some(name));
    found.map(|(_, content)| content)
}

impl Schema {
    fn namespace(self) -> String {
        match self.version {
            Some(version) => format!("{}.{version}", self.name),
            None => self.name.to_owned(),
        }
    }

    /// The value of `@odata.type`.
    pub(crate) fn odata_type(self) -> String {
        format!("#{}.{}", self.namespace(), self.name)
    }

    /// The value of the header `Link`.
    pub(crate) fn link(self) -> String {
        format!("<{DMTF}/{}.json>; rel=describedby", self.namespace())
    }
}

/// The `$metadata` document. The service has its own schemas at the path `oem_folder`.
pub(crate) fn metadata(oem_folder: &str) -> String {
    let mut references = String::new();
    let mut refer = |folder: &str, name: &str, version: Option<&str>| {
        let versioned = version.map(|version| format!(r#"<edmx:Include Namespace="{name}.{version}"/>"#));
        let _ = writeln!(
            references,
            r#"  <edmx:Reference Uri="{folder}/{name}_v1.xml"><edmx:Include Namespace="{name}"/>{}</edmx:Reference>"#,
            versioned.unwrap_or_default()
        );
    };
    for schema in ALL {
        refer(DMTF, schema.name, schema.version);
    }
    refer(DMTF, "Resource", Some("v1_0_0"));
    for (name, _) in OEM {
        refer(oem_folder, name, Some("v1_0_0"));
    }
    format!(
        r#"<?xml version="1.0" encoding="UTF-8"?>
<edmx:Edmx xmlns:edmx="http://docs.oasis-open.org/odata/ns/edmx" Version="4.0">
  <edmx:Reference Uri="{DMTF}/RedfishExtensions_v1.xml"><edmx:Include Namespace="RedfishExtensions.v1_0_0" Alias="Redfish"/></edmx:Reference>
{references}  <edmx:DataServices>
    <Schema xmlns="http://docs.oasis-open.org/odata/ns/edm" Namespace="Service">
      <EntityContainer Name="Service" Extends="{}.ServiceContainer"/>
    </Schema>
  </edmx:DataServices>
</edmx:Edmx>
"#,
        SERVICE_ROOT.namespace()
    )
}
