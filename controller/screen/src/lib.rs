//! The controller's side of a VM's screen: an RFB server (RFC 6143), screenshots and keyboard layouts. No IO and no clock.
//!
//! ```text
//! viewer ─ bytes ─▶ Session ─┬─ keys, pointer ─▶ InputQueue ─ WriteScreen ─▶ VMM
//!                            └─ Wanted ─┐
//! viewer ◀─ updates ──────────────── Painter ◀─ Picture ◀─── ReadScreen ──── VMM
//! ```
//!
//! All state of a viewer's connection is here and not in the VMM, so the connection outlives any VMM. Viewers and VMMs are
//! both untrusted.
//!
//! | file | what |
//! | --- | --- |
//! | `session` | the handshake and the viewer's messages |
//! | `viewer_error` | why a viewer is disconnected |
//! | `painter` | which parts of the picture the viewer lacks; its updates |
//! | `pixel_format`, `zrle` | the encodings of pixels |
//! | `picture` | the copy of the VMM's picture; PNG |
//! | `input` | events that the VMM has not accepted yet |
//! | `layout`, `keys` | the keys of characters, and of names and keysyms |
//! | `keyboard` | the keys of a viewer |
//! | `typing` | the keys of a text or of combinations such as `ctrl-alt-delete` |

mod input;
mod keyboard;
mod keys;
mod layout;
mod painter;
mod picture;
mod pixel_format;
mod session;
mod typing;
mod viewer_error;
mod zrle;

pub use self::input::InputQueue;
pub use self::layout::Layout;
pub use self::painter::{Painter, Wanted};
pub use self::picture::{InvalidPicture, Picture, Size};
pub use self::session::{GREETING, Session};
pub use self::typing::{Keystroke, TypingError, combination, text};
pub use self::viewer_error::ViewerError;
