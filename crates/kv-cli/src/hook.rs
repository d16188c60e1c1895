//! Stub notification webhook for builds without the `kubernetes` feature, which provides the HTTP client.

use kv_engine::Event;

/// This build does not support notifications.
#[derive(Debug, thiserror::Error)]
#[error(
    "this binary was built without the kubernetes feature and cannot post notifications: build it with \
     `make build`"
)]
pub struct BadHook;

/// Placeholder for the webhook. Cannot be constructed.
#[derive(Clone, Debug)]
pub enum Hook {}

impl Hook {
    /// Posts nothing.
    ///
    /// # Errors
    /// Always fails, because this build does not support notifications.
    pub fn start(_: &str) -> Result<Self, BadHook> {
        Err(BadHook)
    }

    /// Posts nothing.
    pub fn tell(&self, _: &str, _: &str, _: &Event) {
        match *self {}
    }
}
