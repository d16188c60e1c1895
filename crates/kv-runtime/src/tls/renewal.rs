//! A thread that watches for renewed certificates.

use std::io;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use super::certificates::TlsError;
use super::context::{Context, Setup};

/// How often the files are read.
const PERIOD: Duration = Duration::from_millis(500);

/// Watches the files of a [`Setup`] until dropped.
#[derive(Debug)]
pub struct Renewal {
    news: Receiver<Result<Context, TlsError>>,
    _alive: Sender<()>,
}

impl Renewal {
    /// Starts watching. Only later changes are reported, so load the files after this call.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn watch(setup: Setup) -> io::Result<Self> {
        let ((sender, news), (alive, dropped)) = (mpsc::sync_channel(1), mpsc::channel());
        let mut known = setup.version();
        thread::Builder::new().name("kv-tls-renewal".into()).spawn(move || {
            while dropped.recv_timeout(PERIOD) == Err(RecvTimeoutError::Timeout) {
                let present = setup.version();
                if present.is_some() && present != known {
                    let loaded =
                        setup.reload(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().cast_signed());
                    // Retry rejected files, because a certificate may be about to become valid.
                    known = present.filter(|_| loaded.is_ok());
                    let _ = sender.send(loaded);
                }
            }
        })?;
        Ok(Self { news, _alive: alive })
    }

    /// The changed certificates, or why they cannot be used; `None` if nothing has changed.
    #[must_use]
    pub fn news(&self) -> Option<Result<Context, TlsError>> {
        self.news.try_recv().ok()
    }
}
