//! `ctl publication add|list|withdraw`.

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use drover_proto::{rpc, v1};
use drover_views::requests::NewPublication;
use drover_views::{PublicationKind, PublicationView};

use super::Session;
use crate::failure::Result;
use crate::output::Tabular;

/// `ctl publication …`
#[derive(Debug, Subcommand)]
pub enum PublicationCommand {
    /// Let teams clone a template, use an image, or connect to a network
    Add(AddArgs),
    /// List what is published; a team sees what is published to it
    #[command(alias = "ls")]
    List,
    /// Withdraw a publication; existing clones, volumes and NICs stay
    Withdraw {
        #[command(flatten)]
        object: Object,
        /// Withdraw it only from this team [default: from all teams]
        #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new(), value_name = "LABEL")]
        team: Option<String>,
    },
}

/// `ctl publication add …`
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("audience").required(true))]
pub struct AddArgs {
    #[command(flatten)]
    object: Object,
    /// Label of a team that gets the object, e.g. team=web; can be repeated
    #[arg(long = "team", group = "audience", value_name = "LABEL")]
    teams: Vec<String>,
    /// Publish it to all present and future teams
    #[arg(long, group = "audience")]
    all_teams: bool,
}

/// The published object.
#[derive(Debug, Args)]
pub struct Object {
    /// Kind of the object
    kind: KindArg,
    /// Name of the VM, image or network
    name: String,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum KindArg {
    Template,
    Image,
    Network,
}

impl From<KindArg> for PublicationKind {
    fn from(kind: KindArg) -> Self {
        match kind {
            KindArg::Template => Self::Template,
            KindArg::Image => Self::Image,
            KindArg::Network => Self::Network,
        }
    }
}

/// `ctl publication …`
pub async fn run(session: &Session, command: PublicationCommand) -> Result<()> {
    let (client, out) = (&session.client, session.out);
    let publication = match command {
        PublicationCommand::List => {
            let listed = client.ask::<rpc::ListPublications>(Default::default()).await?;
            return out.list_as(listed.publications, PublicationView::from);
        }
        PublicationCommand::Add(args) => {
            let new = NewPublication {
                kind: args.object.kind.into(),
                name: args.object.name,
                teams: args.teams,
                all_teams: args.all_teams,
            };
            client.ask::<rpc::Publish>(new.into()).await?
        }
        PublicationCommand::Withdraw { object, team } => {
            let request = v1::WithdrawPublicationRequest {
                request_id: String::new(),
                subject: PublicationKind::from(object.kind).subject(&object.name),
                team: team.unwrap_or_default(),
            };
            client.ask::<rpc::WithdrawPublication>(request).await?
        }
    };
    let view = PublicationView::from(publication);
    let mut sentence = format!(
        "{} {} is published to {}",
        view.kind.word(),
        view.name,
        audience(&view)
    );
    if let Some(problem) = &view.problem
        && (view.all_teams || !view.teams.is_empty())
    {
        sentence = format!("{sentence}, but {problem}");
    }
    out.done(&view, &sentence)
}

/// The teams of a publication, in words.
fn audience(view: &PublicationView) -> String {
    match view.teams.as_slice() {
        _ if view.all_teams => "all teams".to_owned(),
        [] => "no team".to_owned(),
        teams => teams.join(","),
    }
}

impl Tabular for PublicationView {
    const HEAD: &'static [&'static str] = &["KIND", "NAME", "TEAMS", "PROBLEM"];

    fn id(&self) -> &str {
        &self.name
    }

    fn row(&self) -> Vec<String> {
        vec![
            self.kind.word().to_owned(),
            self.name.clone(),
            if self.all_teams {
                "all".to_owned()
            } else {
                audience(self)
            },
            self.problem.clone().unwrap_or_else(|| "-".to_owned()),
        ]
    }
}
