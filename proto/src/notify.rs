//! Recognizes the chat services whose webhooks need a format of their own.

use crate::v1::{NotifyFormat, NotifyTarget};

/// A service that shows no message in Drover's own JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChatService {
    /// A workflow of Power Automate or Azure. Those of Teams post a card, but a custom one may read any key.
    Workflow,
    /// An Office 365 connector, the older webhook of Teams.
    TeamsConnector,
    /// Discord.
    Discord,
}

/// Each domain includes its subdomains.
const DOMAINS: [(&str, ChatService); 6] = [
    ("api.powerplatform.com", ChatService::Workflow),
    ("logic.azure.com", ChatService::Workflow),
    ("webhook.office.com", ChatService::TeamsConnector),
    ("outlook.office.com", ChatService::TeamsConnector),
    ("discord.com", ChatService::Discord),
    ("discordapp.com", ChatService::Discord),
];

impl NotifyTarget {
    /// The service that gets the target's messages, if its host is a known one. Also works for the URL that reads show.
    pub fn chat_service(&self) -> Option<ChatService> {
        let (_, rest) = self.url.split_once("://").filter(|_| self.heartbeat_ms == 0)?;
        let host = rest
            .split([':', '/', '\\', '?', '#'])
            .next()?
            .to_ascii_lowercase();
        let is_below = |domain: &str| {
            let subdomain = host.strip_suffix(domain);
            subdomain.is_some_and(|subdomain| subdomain.is_empty() || subdomain.ends_with('.'))
        };
        let (_, service) = DOMAINS.into_iter().find(|&(domain, _)| is_below(domain))?;
        Some(service)
    }

    /// The format of the target's messages. A known service gets its own, unless it can read the configured one too.
    pub fn format_in_use(&self) -> NotifyFormat {
        match (self.chat_service(), self.format()) {
            (None, format)
            | (Some(ChatService::Workflow), format @ (NotifyFormat::Json | NotifyFormat::Slack)) => format,
            (Some(ChatService::Workflow | ChatService::TeamsConnector), _) => NotifyFormat::Teams,
            (Some(ChatService::Discord), _) => NotifyFormat::Discord,
        }
    }
}
