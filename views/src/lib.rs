//! The cluster's objects as users see them: what `ctl -o json` prints and the REST interface answers. The keys and the
//! words for states are as stable as the error codes; the wire's own types, of which these are made, stay free to change.
//!
//! A missing thing is `null`, never an empty string: `migration`, `reason`, `receipt`, `initrd`, `host`.

mod access;
mod cluster;
mod drain;
mod event;
mod forecast;
mod host;
mod host_check;
mod image;
mod migration;
mod network;
mod openapi;
mod options;
mod placement;
mod reason;
mod snapshot;
pub mod units;
mod upgrade;
mod vm;
mod volume;
mod wire;

pub use access::{
    AuditView, CreatedJoinTokenView, CreatedTokenView, JoinTokenView, RoleView, TokenView, UserView,
    WhoAmIView, role_word,
};
pub use cluster::{ClusterView, MemberView, PolicyView, SettingsView};
pub use drain::{CordonView, DrainPlanView, DrainView, DrainedVmView, PlannedMoveView};
pub use event::EventView;
pub use forecast::{DryRunView, FindingView, ForecastView, NeededView, WindowView};
pub use host::{HostImageView, HostView};
pub use host_check::{HostCheckView, HostChecksView};
pub use image::{ImageChangeView, ImageOnHostView, ImageView};
pub use migration::{
    BlackoutView, EncodingView, MigrationView, PostCopyView, ProgressView, ReceiptView, StreamView,
};
pub use network::NetworkView;
pub use openapi::require_all_keys;
pub use options::OptionsView;
pub use placement::{BalanceMoveView, ExplanationView, HostFitView};
pub use reason::ReasonView;
pub use snapshot::{BytesView, SnapshotView, SnapshotVolumeView};
pub use upgrade::{UpgradeView, VmmView};
pub use vm::{CloudView, DiskView, MemoryView, NicView, PlacementView, SpecView, VmView, vm_state_word};
pub use volume::{PoolSpace, PoolView, VolumeView};
