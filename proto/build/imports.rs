//! Refuses unused imports. protox accepts them, but `protoc` prints a warning for everyone who generates a client.

use std::collections::BTreeSet;

use protox::prost_reflect::{DescriptorPool, DynamicMessage, FileDescriptor, Kind};

use crate::Result;

/// The pairs of a file's name and the name of a file that it refers to.
#[derive(Default)]
struct Uses(BTreeSet<(String, String)>);

impl Uses {
    fn add(&mut self, user: &FileDescriptor, used: &FileDescriptor) {
        self.0.insert((user.name().to_owned(), used.name().to_owned()));
    }

    fn add_type(&mut self, user: &FileDescriptor, kind: &Kind) {
        match kind {
            Kind::Message(message) => self.add(user, &message.parent_file()),
            Kind::Enum(of) => self.add(user, &of.parent_file()),
            _ => {}
        }
    }

    fn add_options(&mut self, user: &FileDescriptor, options: &DynamicMessage) {
        for (extension, _) in options.extensions() {
            self.add(user, &extension.parent_file());
        }
    }

    fn of(pool: &DescriptorPool) -> Self {
        let mut uses = Self::default();
        for message in pool.all_messages() {
            for field in message.fields() {
                uses.add_type(&message.parent_file(), &field.kind());
                uses.add_options(&message.parent_file(), &field.options());
            }
        }
        for of in pool.all_enums() {
            for value in of.values() {
                uses.add_options(&of.parent_file(), &value.options());
            }
        }
        for extension in pool.all_extensions() {
            let file = extension.parent_file();
            uses.add(&file, &extension.containing_message().parent_file());
            uses.add_type(&file, &extension.kind());
        }
        for service in pool.services() {
            let file = service.parent_file();
            for method in service.methods() {
                uses.add(&file, &method.input().parent_file());
                uses.add(&file, &method.output().parent_file());
                uses.add_options(&file, &method.options());
            }
        }
        uses
    }
}

/// Fails if a file imports another one of which it uses nothing.
pub fn check(pool: &DescriptorPool) -> Result<()> {
    let uses = Uses::of(pool);
    for file in pool.files() {
        for import in file.dependencies() {
            let (file, import) = (file.name(), import.name());
            if !uses.0.contains(&(file.to_owned(), import.to_owned())) {
                return Err(format!("{file} uses nothing of {import}; remove that import").into());
            }
        }
    }
    Ok(())
}
