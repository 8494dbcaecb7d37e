//! Images, and what became of a change of one on each host.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::host::HostImageView;
use crate::reason::ReasonView;

/// An image and the hosts that have it. Different files with the same name are listed separately.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ImageView {
    /// Properties of the image file.
    #[serde(flatten)]
    pub image: HostImageView,
    /// Names of the hosts that have the file.
    pub hosts: Vec<String>,
}

impl From<v1::ListedImage> for ImageView {
    fn from(listed: v1::ListedImage) -> Self {
        Self {
            image: listed.image.unwrap_or_default().into(),
            hosts: listed.hosts,
        }
    }
}

/// The result of importing or deleting an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ImageChangeView {
    /// Name of the image.
    pub name: String,
    /// Result on each host that took part, sorted by host name.
    pub hosts: Vec<ImageOnHostView>,
    /// Names of the hosts that an import skipped because they are down.
    pub down: Vec<String>,
}

/// The result of an image import or deletion on one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ImageOnHostView {
    /// Name of the host.
    pub host: String,
    /// Whether the host already had the same file.
    pub unchanged: bool,
    /// Reason why the change failed on the host; null if it succeeded.
    pub reason: Option<ReasonView>,
}

impl From<v1::ImageOnHost> for ImageOnHostView {
    fn from(on_host: v1::ImageOnHost) -> Self {
        Self {
            host: on_host.host,
            unchanged: on_host.unchanged,
            reason: ReasonView::from_proto(on_host.failure),
        }
    }
}

impl ImageChangeView {
    /// The result for the image `name`.
    pub fn new(name: String, hosts: Vec<v1::ImageOnHost>, down: Vec<String>) -> Self {
        let hosts = hosts.into_iter().map(ImageOnHostView::from).collect();
        Self { name, hosts, down }
    }

    /// The hosts on which it did not fail, as a sentence after `done`, e.g. "a.raw imported to".
    pub fn sentence(&self, done: &str) -> String {
        let names = |unchanged| {
            let hosts = self.hosts.iter().filter(|host| host.reason.is_none());
            let hosts = hosts.filter(|host| host.unchanged == unchanged);
            hosts
                .map(|host| host.host.as_str())
                .collect::<Vec<_>>()
                .join(", ")
        };
        let (changed, unchanged) = (names(false), names(true));
        let changed = match changed.as_str() {
            "" => None,
            hosts => Some(format!("{} {done} {hosts}", self.name)),
        };
        let unchanged = match unchanged.as_str() {
            "" => None,
            hosts => Some(format!("{} is already on {hosts}", self.name)),
        };
        let parts: Vec<_> = changed.into_iter().chain(unchanged).collect();
        parts.join("; ")
    }

    /// The hosts on which it failed, each with its reason.
    pub fn failures(&self) -> Vec<(&str, &ReasonView)> {
        self.hosts
            .iter()
            .filter_map(|host| Some((host.host.as_str(), host.reason.as_ref()?)))
            .collect()
    }
}
