//! The Redis serialization protocol, versions 2 and 3: requests in, replies out.
//!
//! Source: "RESP protocol spec" of the Redis documentation.

mod budget;
mod number;
mod reply;
mod request;
mod skip;

#[doc(hidden)]
pub use budget::{Budget, Shortfall};
#[doc(hidden)]
pub use budget::{Meter, element_bytes};
pub use number::{format_float, format_shortest, parse_f64, parse_i64};
pub use reply::{Protocol, Reply};
pub use request::{Limits, ParseError, Parsed, Request, RequestParser, encode};
pub use skip::fail_replies;
