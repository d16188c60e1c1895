//! Errors from requests to other servers.

use std::io;

use kv_wire::blocking::DialError;

/// Why a request to another server failed. The connection remains usable only after [`OutsideError::Refused`]
/// and [`OutsideError::Unexpected`].
#[derive(Debug, thiserror::Error)]
pub enum OutsideError {
    /// The connection could not be established.
    #[error(transparent)]
    Unreachable(io::Error),
    /// The connection failed or timed out before the request was sent.
    #[error(transparent)]
    Unsent(io::Error),
    /// The connection failed or timed out before the whole reply arrived, the reply was too long, or the TLS handshake
    /// timed out.
    #[error(transparent)]
    Unanswered(io::Error),
    /// The server rejected the request. Contains the reply, including an error's leading `-`.
    #[error("{0}")]
    Refused(String),
    /// The reply was not in the expected format.
    #[error(transparent)]
    Unexpected(#[from] serde_json::Error),
}

impl OutsideError {
    /// Whether the connection attempt or the request timed out.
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
    /// Omits the address, because callers name the server in their own messages.
    fn from(error: DialError) -> Self {
        match error {
            DialError::NoAddress | DialError::Resolve(..) => {
                Self::Unreachable(io::Error::new(io::ErrorKind::AddrNotAvailable, DialError::NoAddress))
            }
            // A busy server leaves the TLS handshake unanswered, as it would the first request without TLS.
            DialError::Setup(error) if error.kind() == io::ErrorKind::TimedOut => Self::Unanswered(error),
            DialError::Connect(_, error) | DialError::Setup(error) => Self::Unreachable(error),
        }
    }
}
