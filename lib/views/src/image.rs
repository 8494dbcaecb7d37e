//! Images, and what became of a change of one on each host.

use std::collections::BTreeMap;

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::host::{HostImageView, HostView};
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

impl ImageView {
    /// The images of `hosts`, by name; files that differ under one name are rows of their own.
    pub fn of_hosts(hosts: &[HostView]) -> Vec<Self> {
        let mut images: BTreeMap<(&str, &str), Self> = BTreeMap::new();
        for host in hosts {
            for image in &host.images {
                images
                    .entry((&image.name, &image.blake3))
                    .or_insert_with(|| Self {
                        image: image.clone(),
                        hosts: vec![],
                    })
                    .hosts
                    .push(host.name.clone());
            }
        }
        images.into_values().collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    fn host(name: &str, images: &[(&str, &str)]) -> HostView {
        let images = images
            .iter()
            .map(|&(name, blake3)| v1::Image {
                name: name.into(),
                blake3: blake3.into(),
                ..Default::default()
            })
            .collect();
        let spec = v1::HostSpec {
            name: name.to_owned(),
            images,
            ..Default::default()
        };
        HostView::from(v1::Host {
            spec: Some(spec),
            state: v1::HostState::Up.into(),
            ..Default::default()
        })
    }

    #[test]
    fn images_are_gathered_over_the_hosts_and_kept_apart_where_they_differ() {
        let hosts = [
            host("host1", &[("probe", "aa"), ("linux", "cc")]),
            host("host2", &[("probe", "aa"), ("linux", "dd")]),
        ];
        let images = ImageView::of_hosts(&hosts);
        let seen: Vec<_> = images
            .iter()
            .map(|i| (i.image.name.as_str(), i.image.blake3.as_str(), i.hosts.join(",")))
            .collect();
        assert_eq!(
            seen,
            [
                ("linux", "cc", "host1".to_owned()),
                ("linux", "dd", "host2".to_owned()),
                ("probe", "aa", "host1,host2".to_owned())
            ]
        );
        let json = serde_json::to_value(&images[2]).unwrap();
        assert_eq!(
            (json["name"].as_str(), json["hosts"][1].as_str()),
            (Some("probe"), Some("host2"))
        );
    }
}
