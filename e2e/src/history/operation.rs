//! Client operations, and their serialization for the checker.

use std::fmt;

use redis::{ErrorKind, Pipeline, RedisError, RedisResult, Value};

/// Sets a key if it has the expected value.
const COMPARE_AND_SET: &str =
    "if redis.call('get', KEYS[1]) ~= ARGV[1] then return 0 end redis.call('set', KEYS[1], ARGV[2]) return 1";

/// Error codes that guarantee that the request had no effect.
const REFUSALS: [&str; 6] = ["MOVED", "CLUSTERDOWN", "TRYAGAIN", "NOREPLICAS", "LOADING", "READONLY"];

/// A single-key request. Written values are unique, and 0 represents a missing key.
#[derive(Clone, Copy, Debug)]
pub(super) enum Request {
    Get,
    GetInScript,
    GetInTransaction,
    Exists,
    Delete,
    Swap(u64),
    SetIfMissing(u64),
    CompareAndSet { expected: u64, value: u64 },
}

impl Request {
    pub(super) fn commands(self, key: &str) -> Pipeline {
        let mut pipeline = redis::pipe();
        match self {
            Self::Get => pipeline.cmd("GET").arg(key),
            Self::GetInScript => {
                pipeline.cmd("EVAL_RO").arg("return redis.call('get', KEYS[1])").arg(1).arg(key)
            }
            Self::GetInTransaction => pipeline.atomic().cmd("GET").arg(key),
            Self::Exists => pipeline.cmd("EXISTS").arg(key),
            Self::Delete => pipeline.cmd("DEL").arg(key),
            Self::Swap(value) => pipeline.cmd("SET").arg(key).arg(value).arg("GET"),
            Self::SetIfMissing(value) => pipeline.cmd("SET").arg(key).arg(value).arg("NX"),
            Self::CompareAndSet { expected, value } => {
                pipeline.cmd("EVAL").arg(COMPARE_AND_SET).arg(1).arg(key).arg(expected).arg(value)
            }
        };
        pipeline
    }

    /// Whether the request may have modified its key despite this error.
    pub(super) fn is_uncertain_after(self, error: &RedisError) -> bool {
        let reads = matches!(self, Self::Get | Self::GetInScript | Self::GetInTransaction | Self::Exists);
        !reads && !error.code().is_some_and(|code| REFUSALS.contains(&code))
    }
}

/// The reply to [`Request::commands`] as a number.
pub(super) fn result(replies: Vec<Value>) -> RedisResult<u64> {
    match replies.into_iter().next().map(Value::extract_error).transpose()? {
        Some(Value::Nil) => Ok(0),
        Some(Value::Okay) => Ok(1),
        Some(value) => Ok(redis::from_redis_value(value)?),
        None => Err((ErrorKind::UnexpectedReturnType, "no reply").into()),
    }
}

/// One history entry. Times are in nanoseconds since the start of the history.
#[derive(Clone, Copy, Debug)]
pub(super) struct Operation {
    pub(super) key: u64,
    pub(super) client: usize,
    pub(super) request: Request,
    pub(super) called: u128,
    /// The result, and the time of the reply; `None` if the outcome is unknown.
    pub(super) returned: Option<(u64, u128)>,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, expected, value) = match self.request {
            Request::Get | Request::GetInScript | Request::GetInTransaction => ("get", 0, 0),
            Request::Exists => ("exists", 0, 0),
            Request::Delete => ("del", 0, 0),
            Request::Swap(value) => ("swap", 0, value),
            Request::SetIfMissing(value) => ("cas", 0, value),
            Request::CompareAndSet { expected, value } => ("cas", expected, value),
        };
        write!(f, "{} {} {kind} {expected} {value} ", self.key, self.client)?;
        match self.returned {
            Some((result, at)) => write!(f, "{result} {} {at}", self.called),
            None => write!(f, "? {} ?", self.called),
        }
    }
}
