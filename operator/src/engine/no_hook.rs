//! The notification hook of a program that was built without Kubernetes, whose client posts notifications.

use super::Event;

/// There is none.
#[derive(Debug, thiserror::Error)]
#[error(
    "this program was built without the feature kubernetes, and posts no notifications: build it with `make build`"
)]
pub struct BadHook;

/// Where notifications would go.
#[derive(Clone, Debug)]
pub enum Hook {}

impl Hook {
    /// Posts nothing.
    ///
    /// # Errors
    /// Always.
    pub fn start(_: &str) -> Result<Self, BadHook> {
        Err(BadHook)
    }

    /// Posts nothing.
    pub fn tell(&self, _: &str, _: &str, _: &Event) {
        match *self {}
    }
}
