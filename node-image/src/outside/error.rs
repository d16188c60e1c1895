//! Why another server did not do what it was asked.

use std::io;

use kv_wire::blocking::DialError;

/// Why another server did not do what it was asked. After [`OutsideError::Refused`] and [`OutsideError::Unexpected`] the connection
/// can still be used; after the others it cannot.
#[derive(Debug, thiserror::Error)]
pub enum OutsideError {
    /// No connection could be made.
    #[error(transparent)]
    Unreachable(io::Error),
    /// The connection broke, or the time was over, before the request was sent.
    #[error(transparent)]
    Unsent(io::Error),
    /// The connection broke, or the time was over, before the whole answer arrived. Or the answer was too long.
    #[error(transparent)]
    Unanswered(io::Error),
    /// The server refused. The text is its answer, with the `-` of an error.
    #[error("{0}")]
    Refused(String),
    /// The server answered with something else than what it was asked for.
    #[error(transparent)]
    Unexpected(#[from] serde_json::Error),
}

impl OutsideError {
    /// Whether the server did not accept the connection, or did not answer, in time.
    #[must_use]
    pub fn is_late(&self) -> bool {
        match self {
            Self::Unreachable(error) | Self::Unsent(error) | Self::Unanswered(error) => {
                matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock)
            }
            Self::Refused(_) | Self::Unexpected(_) => false,
        }
    }
}

impl From<DialError> for OutsideError {
    /// Leaves out the address, because the callers name the server themselves.
    fn from(error: DialError) -> Self {
        Self::Unreachable(match error {
            DialError::NoAddress | DialError::Resolve(..) => {
                io::Error::new(io::ErrorKind::AddrNotAvailable, DialError::NoAddress)
            }
            DialError::Connect(_, error) | DialError::Setup(error) => error,
        })
    }
}
