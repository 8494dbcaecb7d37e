//! `ctl trash list|restore|empty`.

use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;
use drover_proto::{rpc, v1};
use drover_views::{TrashChangeView, TrashEntryView, TrashKind};

use super::Session;
use crate::confirm::Consent;
use crate::failure::Result;
use crate::output::Output;

/// `ctl trash …`
#[derive(Debug, Subcommand)]
pub enum TrashCommand {
    /// List deleted VMs and volumes, and the disks that restores have replaced
    #[command(alias = "ls")]
    List,
    /// Bring back a VM with its deleted volumes, a volume, or a replaced disk
    Restore {
        /// ID of the entry, e.g. db@7, or a name: the newest VM with that name, or else the newest entry
        name: String,
        /// Name of the restored VM or volume [default: its previous name]
        #[arg(long = "as", value_parser = NonEmptyStringValueParser::new(), value_name = "NAME")]
        new_name: Option<String>,
    },
    /// Delete entries with their data; this cannot be undone
    Empty {
        /// ID of an entry, or the name of several [default: all entries]
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        name: Option<String>,
        /// Whether to prompt
        #[command(flatten)]
        consent: Consent,
    },
}

/// `ctl trash …`
pub async fn run(session: &Session, command: TrashCommand) -> Result<()> {
    let (client, out) = (&session.client, session.out);
    match command {
        TrashCommand::List => {
            let listed = client.ask::<rpc::ListTrash>(Default::default()).await?;
            out.list_as(listed.entries, TrashEntryView::from)
        }
        TrashCommand::Restore { name, new_name } => {
            let request = v1::RestoreFromTrashRequest {
                request_id: String::new(),
                name,
                new_name: new_name.unwrap_or_default(),
            };
            let view = TrashChangeView::from(client.ask::<rpc::RestoreFromTrash>(request).await?);
            view.notes.iter().for_each(|note| Output::warn(&note.message));
            let lines: Vec<String> = view.entries.iter().map(restored).collect();
            out.done(&view, &lines.join("\n"))
        }
        TrashCommand::Empty { name, consent } => {
            let entries = name.as_deref().unwrap_or("all entries");
            consent.ask_final(&format!("Delete {entries} from the trash"))?;
            let request = v1::EmptyTrashRequest {
                request_id: String::new(),
                name: name.unwrap_or_default(),
            };
            let view = TrashChangeView::from(client.ask::<rpc::EmptyTrash>(request).await?);
            out.done(&view, &emptied(&view))
        }
    }
}

/// The end of the sentence about a deletion that has created the entry `id`.
pub fn undo_hint(id: &str) -> String {
    format!("; `ctl trash restore {id}` undoes this")
}

fn restored(entry: &TrashEntryView) -> String {
    let name = &entry.name;
    match entry.kind {
        TrashKind::Vm => format!("VM {name} restored; it is stopped"),
        TrashKind::Volume | TrashKind::Variables => format!("volume {name} restored"),
        TrashKind::ReplacedDisk => format!("volume {name} has the data of {}", entry.id),
    }
}

fn emptied(view: &TrashChangeView) -> String {
    let ids: Vec<&str> = view.entries.iter().map(|entry| entry.id.as_str()).collect();
    match view.entry_count as usize {
        0 => "the trash has no entries that you may delete".to_owned(),
        count if count > ids.len() => format!("{count} entries deleted from the trash"),
        _ => format!("{} deleted from the trash", ids.join(", ")),
    }
}
